"""The Django settings and the Celery app of the library tasks."""

import os

from celery import Celery

from scripts.lib.compatibility.addresses import HOST, PASSWORD, Port

SECRET_KEY = PASSWORD
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
EMAIL_HOST, EMAIL_PORT = HOST, Port.SMTP

os.environ["DJANGO_SETTINGS_MODULE"] = __name__
url = os.environ.get("BROKER")
app = Celery(broker=url, backend=url, include=["scripts.lib.compatibility.libraries_tasks"])
