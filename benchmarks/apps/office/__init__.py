"""A Django project written for prefork: its tasks are right with a few at once. Celery's defaults, so early acks."""
