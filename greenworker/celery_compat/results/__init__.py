"""A Celery project's result backend, shared by all tasks of a worker."""
