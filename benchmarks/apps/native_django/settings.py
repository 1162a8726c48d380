"""Django's settings. Redis is the broker and keeps the results."""

from benchmarks.work import BROKER

SECRET_KEY = "only for benchmarks"
INSTALLED_APPS = ["benchmarks.apps.native_django"]
USE_TZ = True
TASKS = {"default": {"BACKEND": "greenworker.django.Backend", "OPTIONS": {"broker": BROKER}}}
