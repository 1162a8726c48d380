"""The RabbitMQ driver: kombu's pyamqp transport, with a fast path of our own for task messages."""
