"""The project's settings. The tests choose the server's port, the driver and the options of its databases."""

import json
import os
import sys

if os.environ.get("DATABASE_DRIVER") == "psycopg2":
    sys.modules["psycopg"] = None  # type: ignore[assignment]  # as if it were not installed: Django prefers it

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django.contrib.contenttypes", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True

DATABASE = {
    "ENGINE": "django.db.backends.postgresql",
    "USER": "shop",
    "HOST": "127.0.0.1",
    "PORT": os.environ["DATABASE_PORT"],
    **json.loads(os.environ.get("DATABASE_SETTINGS", "{}")),
}
DATABASES = {"default": {**DATABASE, "NAME": "shop"}, "archive": {**DATABASE, "NAME": "archive"}}

CELERY_BROKER_URL = os.environ["BROKER_URL"]
CELERY_RESULT_BACKEND = os.environ["RESULT_URL"]
CELERY_DB_REUSE_MAX = int(os.environ.get("DB_REUSE_MAX", "0"))
