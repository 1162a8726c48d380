"""Receiving, settling and publishing messages over RabbitMQ, Redis, PostgreSQL, SQLite and kombu's other transports."""
