"""What is appended to the settings of a new Django project."""

import json
import os

USE_TZ = os.environ.get("USE_TZ") != "no"
TIME_ZONE = "Asia/Tokyo"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "shop"]
_OURS = {"BACKEND": "greenworker.django.Backend", "OPTIONS": json.loads(os.environ.get("OPTIONS", "{}"))}
TASKS = {"default": {**_OURS, "QUEUES": ["default", "mail"]}, "other": {**_OURS, "QUEUES": ["reports"]}}
