"""Translation of a Celery project's configuration into greenworker's settings."""
