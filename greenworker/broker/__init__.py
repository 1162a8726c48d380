"""Receiving, settling and publishing messages over RabbitMQ, Redis, SQLite and kombu's other transports."""
