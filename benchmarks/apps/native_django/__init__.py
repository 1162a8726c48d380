"""A Django project for the tasks framework, without Celery."""
