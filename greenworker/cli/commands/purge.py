"""``greenworker purge``: deletes waiting messages, both on the broker and in workers."""

from __future__ import annotations

import argparse
import signal
from collections import Counter
from collections.abc import Mapping
from contextlib import closing

from greenworker.app.remote.backlog_by_key import ParkingKeys
from greenworker.app.remote.purge import Purge, PurgeLocation
from greenworker.app.remote.survey import queues_to_search
from greenworker.cli.output import confirm_delete, one_line, warn
from greenworker.cli.project import SHOWN_WITH_QUEUES, client_app
from greenworker.errors import EXIT_OK
from greenworker.settings.command_line import add_arguments
from greenworker.settings.secrets import mask

SUMMARY = "Delete the waiting messages of the queues, or those of one task or key."
MAX_LISTED = 20  # side queues listed by name; there may be thousands

DESCRIPTION = """\
Delete the waiting tasks in [worker] queues (-Q), except for exclude_queues (-X). This includes tasks that are waiting
for an ETA, a rate limit, a max_running permit, resume_task or a slot, whether on the broker or in workers. Running
tasks are not affected. This cannot be undone, so it asks for confirmation.

With --task, the default is all queues that "greenworker queues" shows. The other messages keep their order, except on
RabbitMQ, where they are republished with confirms.

With --key, only the tasks that limits have parked for that key are deleted, also from all queues. "greenworker queues
--by-key" lists the keys. Pass the app and the INI file of the workers."""

EPILOG = """\
exit codes: 0 success, or you declined; 64 usage error; 69 broker unavailable; 78 invalid settings

examples:
  greenworker purge -C shop.ini
  greenworker purge -C shop.ini -Q mail,mail.dead --force
  greenworker purge -C shop.ini --task 'shop.newsletter.*'
  greenworker purge -A shop -C shop.ini --key customer=acme
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-f", "--force", action="store_true", help="do not ask for confirmation")
    parser.add_argument("--task", metavar="PATTERN", help="delete only tasks with this name; * matches any text")
    parser.add_argument("--key", metavar="NAME=VALUE", help="delete only the parked tasks of this key")
    add_arguments(parser, shown=SHOWN_WITH_QUEUES)


def run(namespace: argparse.Namespace) -> int:
    """Ask for confirmation, delete the messages and print the counts."""
    if namespace.key is not None:
        return _purge_key(namespace)
    app = client_app("purge", namespace)
    queues = app.settings.worker.consumed_queues if namespace.task is None else queues_to_search(app)
    purge = Purge(app.settings, [app.queue_spec(name) for name in queues], namespace.task)
    try:
        existing = {name: count for name, count in purge.waiting.items() if count is not None}
        for name in queues:
            if name not in existing:
                print(f"{name}: no such queue")
        if purge.order_notice:
            warn("purge", purge.order_notice)
        what = "messages" if namespace.task is None else f"the tasks {namespace.task} among the messages"
        if not namespace.force and not confirm_delete(
            f"{what} on {mask(app.settings.broker.url)}: {_describe_waiting(queues, existing)}"
        ):
            return EXIT_OK
        deleted = _run_to_safe_point(purge) if purge.order_notice else purge.run()
    finally:
        purge.close()
    for note in purge.notes:
        warn("purge", note)
    for line in _lines([name for name in queues if name in existing], deleted):
        print(one_line(line))
    return EXIT_OK


def _purge_key(namespace: argparse.Namespace) -> int:
    app = client_app("purge", namespace, always_import=True)
    only = ParkingKeys(app).selector(namespace.key)
    queues = [app.queue_spec(name) for name in queues_to_search(app)]
    with closing(Purge(app.settings, queues, namespace.task, only)) as purge:
        if purge.order_notice:
            warn("purge", purge.order_notice)
        count = sum(filter(None, purge.waiting.values()))
        what = f"the {count} parked task(s) of {namespace.key} on {mask(app.settings.broker.url)}"
        if namespace.task is not None:
            what = f"the tasks {namespace.task} among {what}"
        if not namespace.force and not confirm_delete(what):
            return EXIT_OK
        deleted = _run_to_safe_point(purge) if purge.order_notice else purge.run()
    for note in purge.notes:
        warn("purge", note)
    print(f"{namespace.key}: {_messages(deleted.total())} deleted. Its tasks that are not parked will still run")
    return EXIT_OK


def _run_to_safe_point(purge: Purge) -> Counter[PurgeLocation]:
    """Run a purge that a signal must not stop between publishing a message again and deleting its original."""

    def interrupt(signum: int, frame: object) -> None:
        purge.interrupted = True

    previous = {each: signal.signal(each, interrupt) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        return purge.run()
    finally:
        for each, handler in previous.items():
            signal.signal(each, handler)


def _describe_waiting(queues: tuple[str, ...], existing: Mapping[str, int]) -> str:
    """Describe what would be deleted, as far as it can be counted beforehand."""
    side = sum(count for name, count in existing.items() if name not in queues)
    counts = [f"{existing[name]} in {name}" for name in queues if name in existing]
    counts += [f"{side} parked by limits or pauses"] if side else []
    return ", ".join([*counts, "plus any that are prefetched or delayed for these queues"])


def _lines(queues: list[str], deleted: Counter[PurgeLocation]) -> list[str]:
    """Return a line per location, starting with ``queues`` even if they were empty."""
    own = [PurgeLocation(name) for name in queues]
    side = [location for location in deleted if not location.where and location.queue not in queues]
    elsewhere = [location for location in deleted if location.where]
    lines = [
        f"{location}: {_messages(deleted[location])} deleted" for location in [*own, *side[:MAX_LISTED], *elsewhere]
    ]
    if len(side) > MAX_LISTED:
        rest = sum(deleted[location] for location in side[MAX_LISTED:])
        lines.append(f"{len(side) - MAX_LISTED} more side queues: {_messages(rest)} deleted")
    return lines


def _messages(count: int) -> str:
    return f"{count} {'message' if count == 1 else 'messages'}"
