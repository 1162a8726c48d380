"""The settings of the manual's tutorial."""

SECRET_KEY = "test"
INSTALLED_APPS = ["greenworker.django", "shop"]
TASKS = {"default": {"BACKEND": "greenworker.django.Backend"}}
