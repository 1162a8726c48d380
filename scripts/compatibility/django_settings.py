"""The settings of the library tasks' project."""

from scripts.compatibility.addresses import HOST, PASSWORD, Port

SECRET_KEY = PASSWORD
EMAIL_HOST, EMAIL_PORT = HOST, Port.SMTP
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
