"""``greenworker unpark``: moves delayed tasks, and those that wait for a limit, back to their queues."""

from __future__ import annotations

import argparse
from contextlib import closing

from greenworker.app.app import App
from greenworker.app.remote.control import REPLY_TIMEOUT
from greenworker.app.services import connection_options, driver_for, limit_store, publisher_options, stored_commands
from greenworker.cli.project import SHOWN, client_app
from greenworker.errors import EXIT_OK, StateFolderError
from greenworker.limits.store import all_side_queues, paused_queue
from greenworker.protocol.control_state import pause_patterns
from greenworker.settings.command_line import add_arguments
from greenworker.settings.model import Settings
from greenworker.settings.urls import broker_of

SUMMARY = "Return delayed tasks to their queues, before going back to Celery."

DESCRIPTION = """\
Celery's workers read neither the side queues in which tasks wait for a limit or are paused nor, on Redis, the key
greenworker:parked, which holds the tasks that are not due yet. This moves them all to their queues. They keep their
ETA. Stop greenworker's workers first."""

EPILOG = """\
exit codes: 0 success; 64 usage error; 69 broker unavailable, or workers still running; 78 invalid settings

examples:
  greenworker unpark -A proj
"""


def configure(parser: argparse.ArgumentParser) -> None:
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Move the tasks and print their number."""
    app = client_app("unpark", namespace)
    settings = app.settings
    is_redis = broker_of(settings.broker.url[0]).driver == "redis"
    count = (_unpark_redis(settings) if is_redis else 0) + _empty_side_queues(app) + _return_paused(app)
    if count or is_redis:
        print(f"{count} delayed task(s) returned to their queues")
    else:
        print("Nothing to do: on this broker, delayed tasks also reach Celery's workers.")
    return EXIT_OK


def _unpark_redis(settings: Settings) -> int:
    from greenworker.broker.redis.admin import RedisPurger  # imported lazily: redis-py is optional

    timeout = publisher_options(settings).timeout
    with closing(RedisPurger(settings.broker.url, connection_options(settings), timeout)) as purger:
        return purger.unpark()


def _return_paused(app: App) -> int:
    settings = app.settings
    queues = [app.queue_spec(name) for name in {*app.known_queues(), *settings.worker.consumed_queues}]
    patterns = pause_patterns(stored_commands(settings, REPLY_TIMEOUT))
    with closing(driver_for(settings).purger(publisher_options(settings))) as purger:
        return sum(
            sum(purger.move(paused_queue(queue.name, each).name, queue)) for each in patterns for queue in queues
        )


def _empty_side_queues(app: App) -> int:
    from greenworker.middleware.max_running import return_to_origin  # imported lazily: it imports the worker

    store = limit_store(app.settings)
    if store is None:
        return 0
    with closing(store):
        try:
            sides = all_side_queues(store)
        except StateFolderError:
            return 0  # there is no file, so there are no side queues
    depths = driver_for(app.settings).count_queues([side.name for side in sides]).queues if sides else {}
    return sum(return_to_origin(app, side) for side in sides if depths[side.name].depth)
