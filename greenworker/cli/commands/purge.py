"""``greenworker purge``: deletes the messages that wait in queues, on the broker and in workers."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Mapping

from greenworker.app.remote.purge import Place, Purge
from greenworker.cli.output import may_delete, warn
from greenworker.cli.project import client_app
from greenworker.errors import EXIT_OK
from greenworker.settings.command_line import BROKER_SETTINGS, add_arguments
from greenworker.settings.secrets import mask

SUMMARY = "Delete all messages that wait in the queues."
SHOWN = ("worker.queues", "worker.exclude_queues", *BROKER_SETTINGS)
LISTED = 20  # side queues that are named; there may be thousands

_DESCRIPTION = """\
Delete the tasks that wait in [worker] queues (-Q), without those of exclude_queues (-X): also what waits for an
ETA, a rate limit, a place of max_running or a slot, on the broker or in workers. Running tasks go on. There is no way
back, so it asks first."""

_EPILOG = """\
exit codes: 0 done, or you said no; 64 wrong command line; 69 broker unusable; 78 wrong settings

examples:
  greenworker purge -C shop.ini
  greenworker purge -C shop.ini -Q mail,mail.dead --force
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.add_argument("-f", "--force", action="store_true", help="do not ask")
    add_arguments(parser, shown=("worker.app", *SHOWN))


def run(namespace: argparse.Namespace) -> int:
    """Ask, delete the messages, and print how many; returns the exit code. Raises GreenworkerError."""
    app = client_app("purge", namespace)
    queues = app.settings.worker.taken_queues
    purge = Purge(app.settings, [app.queue_spec(name) for name in queues])
    try:
        there = {name: count for name, count in purge.waiting.items() if count is not None}
        for name in queues:
            if name not in there:
                print(f"{name}: no such queue")
        if not namespace.force and not may_delete(
            f"messages on {mask(app.settings.broker.url)}: {_question(queues, there)}"
        ):
            return EXIT_OK
        deleted = purge.run()
    finally:
        purge.close()
    for note in purge.notes:
        warn("purge", note)
    for line in _lines([name for name in queues if name in there], deleted):
        print(line)
    return EXIT_OK


def _question(queues: tuple[str, ...], there: Mapping[str, int]) -> str:
    """What is there, as far as it can be counted before it is deleted."""
    aside = sum(count for name, count in there.items() if name not in queues)
    counts = [f"{there[name]} in {name}" for name in queues if name in there]
    counts += [f"{aside} put aside by max_running"] if aside else []
    return ", ".join([*counts, "and what workers and the broker hold back for these queues"])


def _lines(queues: list[str], deleted: Counter[Place]) -> list[str]:
    """A line for each place: ``queues`` first, even if they were empty."""
    own = [Place(name) for name in queues]
    aside = [place for place in deleted if not place.where and place.queue not in queues]
    elsewhere = [place for place in deleted if place.where]
    lines = [f"{place}: {_messages(deleted[place])} deleted" for place in [*own, *aside[:LISTED], *elsewhere]]
    if len(aside) > LISTED:
        rest = sum(deleted[place] for place in aside[LISTED:])
        lines.append(f"{len(aside) - LISTED} more side queues: {_messages(rest)} deleted")
    return lines


def _messages(count: int) -> str:
    return f"{count} {'message' if count == 1 else 'messages'}"
