"""A Django project with Celery, set up as in Celery's documentation. It has no reference to greenworker."""

from .celery import app as celery_app

__all__ = ("celery_app",)
