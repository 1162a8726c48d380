"""Limits shared by workers and producers: their syntax, the store interface and rate limiting."""
