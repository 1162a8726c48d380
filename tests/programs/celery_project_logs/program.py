import json
import logging
import logging.config
import os
import sys

import celery.app.trace  # noqa: F401 (a worker has its logger before the project configures any)
from celery import Celery, signals  # noqa: F401 (used by the code that is passed in)
from celery.utils.log import get_task_logger

from greenworker.celery_compat.logs import set_up_project_logging
from greenworker.green.backends import get_backend
from greenworker.service.logs import set_up
from greenworker.settings import load_settings

OWN = {
    "version": 1,
    "formatters": {"own": {"format": "own %(message)s"}},
    "handlers": {"own": {"class": "logging.StreamHandler", "formatter": "own"}},
    "root": {"handlers": ["own"], "level": "INFO"},
}


def change(logger, **kwargs):
    for handler in logger.handlers:
        handler.setFormatter(logging.Formatter(f"{logger.name} %(message)s"))


def log(project):
    settings = load_settings(overrides={("log", "level"): "INFO"}, environ={})
    set_up(settings.log, get_backend("threads"))
    app = Celery("logs")
    exec(project, {**globals(), "app": app})
    set_up_project_logging(app, settings)
    get_task_logger("shop.tasks").info("task")
    for name in ("shop", "greenworker.task", "celery.app.trace"):
        logging.getLogger(name).info(name)


for name, project in json.loads(sys.argv[1]).items():
    print("#", name, file=sys.stderr, flush=True)
    if os.fork() == 0:  # each project in a process of its own, without the imports' half a second
        log(project)
        os._exit(0)
    os.wait()
