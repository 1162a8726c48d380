"""``greenworker unpark``: moves delayed tasks, and those that wait for a limit, back to their queues."""

from __future__ import annotations

import argparse
from contextlib import closing, suppress

from greenworker.app.app import App
from greenworker.app.remote.control import REPLY_TIMEOUT
from greenworker.app.services import connection_options, driver_for, limit_store, publisher_options, stored_commands
from greenworker.broker.limits.store import SideQueue, all_side_queues, paused_queue
from greenworker.cli.project import SHOWN, client_app
from greenworker.errors import EXIT_OK, StateFolderError
from greenworker.protocol.control_state import pause_patterns
from greenworker.settings.command_line import add_arguments
from greenworker.settings.model import Settings
from greenworker.settings.urls import broker_of

SUMMARY = "Return delayed tasks to their queues, before going back to Celery."

DESCRIPTION = """\
Celery's workers read neither the side queues in which tasks wait for a limit or are paused nor, on Redis, the key
greenworker:parked, which holds the tasks that are not due yet. This moves them all to their queues. They keep their
ETA. Stop greenworker's workers first. The last worker of a Celery project empties that key itself when it stops."""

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
    count = (_unpark_redis(settings) if is_redis else 0) + _empty_side_queues(app)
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


def _empty_side_queues(app: App) -> int:
    settings = app.settings
    sides = _side_queues_of_limits(settings)
    origins = {*app.known_queues(), *settings.worker.consumed_queues}
    for pattern in pause_patterns(stored_commands(settings, REPLY_TIMEOUT)):
        sides += [paused_queue(origin, pattern) for origin in origins]
    moved = 0
    with closing(driver_for(settings).purger(publisher_options(settings))) as purger:
        for side in dict.fromkeys(sides):
            if any(purger.count([side.name])):
                moved += sum(purger.move(side.name, app.queue_spec(side.origin)))
    return moved


def _side_queues_of_limits(settings: Settings) -> list[SideQueue]:
    index = driver_for(settings).side_queue_index()
    sides = [] if index is None else index.read()
    store = limit_store(settings)
    if store is not None:
        with closing(store), suppress(StateFolderError):  # there is no file, so there are no side queues
            sides += all_side_queues(store)
    return sides
