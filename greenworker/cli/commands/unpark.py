"""``greenworker unpark``: moves delayed tasks from greenworker's Redis key to their queues, for Celery's workers."""

from __future__ import annotations

import argparse
from contextlib import closing

from greenworker.app.services import connection_options, publisher_options
from greenworker.cli.project import SHOWN, client_app
from greenworker.errors import EXIT_OK
from greenworker.settings.command_line import add_arguments
from greenworker.settings.urls import broker_of

SUMMARY = "Return delayed tasks to their queues, before going back to Celery."

_DESCRIPTION = """\
On Redis, tasks that are not due yet wait in the key greenworker:parked, which Celery's workers do not read. This moves
them all to their queues. They keep their ETA. Stop greenworker's workers first. Other brokers do not need this."""

_EPILOG = """\
exit codes: 0 success; 64 usage error; 69 broker unavailable, or workers still running; 78 invalid settings

examples:
  greenworker unpark -A proj
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Move the tasks and print their number."""
    settings = client_app("unpark", namespace).settings
    if broker_of(settings.broker.url[0]).driver != "redis":
        print("Nothing to do: on this broker, delayed tasks also reach Celery's workers.")
        return EXIT_OK
    from greenworker.broker.redis.admin import RedisPurger  # imported lazily: redis-py is optional

    timeout = publisher_options(settings).timeout
    with closing(RedisPurger(settings.broker.url, connection_options(settings), timeout)) as purger:
        print(f"{purger.unpark()} delayed task(s) returned to their queues")
    return EXIT_OK
