import os
import sys
import time

import django
from celery import Celery, chord
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["django_celery_results"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "127.0.0.1",
            "PORT": os.environ["DATABASE_PORT"],
            "USER": "shop",
            "NAME": "shop",
        }
    },
)
django.setup()
app = Celery("shop", broker=os.environ["BROKER"], backend="django-db")
app.conf.update(task_default_queue="shop", task_track_started=True, result_extended=True)


@app.task(bind=True, name="shop.double")
def double(self, number):
    self.update_state(state="PROGRESS", meta={"number": number})
    time.sleep(0.2)
    return 2 * number


@app.task(name="shop.total")
def total(numbers):
    return sum(numbers)


@app.task(name="shop.fail")
def fail():
    raise KeyError("no such order")


if __name__ == "__main__":
    from django.core.management import call_command

    if sys.argv[1] == "migrate":
        call_command("migrate", verbosity=0)
    else:
        print(chord(double.s(number) for number in range(200))(total.s()).get(timeout=40))
        print(repr(fail.delay().get(timeout=10, propagate=False)))
        waiting = [total.apply_async(([number],), countdown=8) for number in range(10)]
        total.delay([]).get(timeout=10)  # the worker has received them
        for result in waiting:
            result.revoke()
        for result in waiting:
            result.get(timeout=20, propagate=False)
