import logging.config
import os
from contextvars import ContextVar
from pathlib import Path

from celery import Celery, current_app, signals
from celery.schedules import BaseSchedule

PUSHED = ContextVar("pushed")  # like Flask's application context
PUSHED.set("at import")


class WhenFileExists(BaseSchedule):
    def is_due(self, last_run_at):
        print(f"asked {current_app.main} {PUSHED.get()}\n", end="", flush=True)
        return Path("dirty").exists(), 1


app = Celery("project", broker="$url")
app.conf.beat_schedule = {
    "tick": {"task": "tick", "schedule": 1, "options": {"queue": "ticks"}},
    "clean": {"task": "clean", "schedule": WhenFileExists(), "options": {"queue": "cleanups"}},
}


@app.task(name="block")
def block():
    print("blocking\n", end="", flush=True)
    while not Path("released").exists():
        pass


@signals.beat_init.connect
def started(**_):
    print(f"beat_init {os.getpid()}\n", end="", flush=True)


@signals.setup_logging.connect
def set_up(**_):
    own = {"class": "logging.StreamHandler", "formatter": "own"}
    logging.config.dictConfig(
        {
            "version": 1,
            "formatters": {"own": {"format": "own: %(message)s"}},
            "handlers": {"own": own},
            "root": {"level": "WARNING"},
            "loggers": {name: {"handlers": ["own"], "level": "INFO"} for name in ("celery", "greenworker.worker.beat")},
        }
    )
