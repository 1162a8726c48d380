"""Consuming from Redis: the source, its connections, its lease and its prefetch accounting."""
