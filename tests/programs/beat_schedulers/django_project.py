import os
import sys

import django
from celery import Celery, signals
from django.conf import settings
from django.db import connection

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "site.db",
            "OPTIONS": {"timeout": 30, "transaction_mode": "IMMEDIATE"},
        }
    },
    TIME_ZONE="UTC",
)
django.setup()
connection.ensure_connection()  # Django notes which thread has done this
app = Celery("project", broker=os.environ["BROKER"])
app.conf.worker_redirect_stdouts = False
app.conf.beat_schedule = {"code": {"task": "note", "schedule": 1, "args": ["code"]}}


@signals.beat_init.connect
def query(**_):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        print(f"beat has selected {cursor.fetchone()[0]}\n", end="", flush=True)


@app.task(name="note")
def note(word):
    print(f"ran {word}\n", end="", flush=True)


@app.task(name="add_entry")
def add_entry(word, hours):
    """Add an entry that is due now, and then every so many hours."""
    from django.utils import timezone
    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    interval = IntervalSchedule.objects.create(every=hours, period="hours")
    PeriodicTask.objects.create(
        name=word, task="note", args=f'["{word}"]', interval=interval, start_time=timezone.now()
    )


if __name__ == "__main__":
    from django.core.management import call_command

    sys.exit(call_command("migrate", verbosity=0))
