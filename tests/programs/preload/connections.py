"""Uses Django, SQLAlchemy, redis-py and Sentry at import, and again in each task."""

import os

import django
import redis
import sentry_sdk
import sqlalchemy
from django.conf import settings
from django.db import connection

engine = sqlalchemy.create_engine(os.environ["DATABASE"])
cache = redis.from_url(os.environ["BROKER"])
url = engine.url
login = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **login}})
django.setup()
sentry_sdk.init(os.environ["SENTRY"])


def use():
    with connection.cursor() as cursor, engine.connect() as other:
        cursor.execute("SELECT pg_backend_pid()")
        sessions = [cursor.fetchone()[0], other.exec_driver_sql("SELECT pg_backend_pid()").scalar()]
    event = sentry_sdk.capture_message("hello")
    sentry_sdk.flush(20)
    return [event, *sessions, f"redis {cache.client_id()}"]


use()
