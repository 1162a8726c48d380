"""A usual Django project for Celery: PostgreSQL, Redis as broker and result backend, late acks."""
