"""A backend for Django's tasks framework: ``TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}``."""

from greenworker.django.backend import Backend
from greenworker.django.options import task_options
from greenworker.django.progress import get_progress, report_progress

__all__ = ["Backend", "get_progress", "report_progress", "task_options"]
