"""A backend for Django's tasks framework: ``TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}``."""

from greenworker.django.backend import Backend

__all__ = ["Backend"]
