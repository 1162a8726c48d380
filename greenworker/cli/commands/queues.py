"""``greenworker queues``: shows every known queue with its backlog and consumers."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from dataclasses import asdict

from greenworker.app.app import App
from greenworker.app.remote.backlog_by_key import KeyBacklog, ParkingKeys, backlog_by_key
from greenworker.app.remote.survey import QueueReport, Survey, reply_timeout
from greenworker.cli import deployment
from greenworker.cli.output import one_line, warn
from greenworker.cli.project import client_app
from greenworker.cli.remote import print_json
from greenworker.cli.replies import format_elapsed
from greenworker.cli.terminal import Console, Table, Text
from greenworker.errors import EXIT_OK

SUMMARY = "List the queues, with their waiting, delayed and dead tasks."

DESCRIPTION = """\
List the queues that the app or a running worker declares or routes to. Add others, such as those that a router function
chooses, with -Q. Waiting tasks are in the queue, or prefetched by one of greenworker's workers. Delayed tasks wait for
an ETA, a retry or a limit, or are paused by name. ? means that the broker does not tell. --json adds each queue's
demand, for autoscalers.

--by-key lists the keys of limits, such as customers, that have the most waiting tasks. Pass the app and the INI file of
the workers."""

EPILOG = """\
exit codes: 0 success; 64 usage error; 69 broker unavailable; 78 invalid settings

examples:
  greenworker queues -A shop.tasks
  greenworker queues -C shop.ini -Q tenant-7 --json
  greenworker queues -A shop.tasks -C shop.ini --by-key
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--by-key", action="store_true", help="list the keys with the most waiting tasks instead")
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Print a row for each queue."""
    app = client_app("queues", namespace, always_import=True)
    found = deployment.take_survey(app, namespace)
    if namespace.by_key:
        _print_by_key(app, found, namespace)
    elif namespace.json:
        queues = {queue.name: {**asdict(queue), "unconsumed": queue.unconsumed} for queue in found.queues}
        paused = [asdict(each) for each in found.paused_tasks]
        print_json({"queues": queues, "delayed": found.delayed, "paused_tasks": paused, "broker": asdict(found.broker)})
    else:
        Console().print(queue_table(found.queues))
        if any(queue.delayed is None for queue in found.queues):
            print(f"{found.delayed:,} delayed in all queues together")
        for each in found.paused_tasks:
            print(f"{one_line(each.pattern)} is paused since {each.since[:19]} UTC: {each.waiting:,} waiting")
    if not namespace.json and (text := deployment.other_queues(app, found)):  # autoscalers poll --json
        warn("queues", f"{one_line(text)}; add them with -Q")
    if not found.nodes:
        warn("queues", deployment.no_workers(app, found, namespace.timeout))
    return EXIT_OK


def _print_by_key(app: App, found: Survey, namespace: argparse.Namespace) -> None:
    backlog = backlog_by_key(app, found, reply_timeout(namespace.timeout))
    if not ParkingKeys(app).names:
        warn("queues", "No task has a limit per key; pass the workers' app with -A, and their INI file with -C")
    if namespace.json:
        print_json(asdict(backlog))
        return
    if backlog.keys:
        Console().print(_key_table(backlog.keys))
    else:
        print("No key has waiting or running tasks")
    if backlog.other_parked:
        print(f"{backlog.other_parked:,} parked task(s) have other keys, or none that is known")
    if unsorted := sum(queue.depth or 0 for queue in found.queues):
        print(f"{unsorted:,} task(s) in the queues have not reached a worker, so their keys are unknown")


def _key_table(keys: Iterable[KeyBacklog]) -> Table:
    table = Table("Key", "Waiting", "Parked", "Running", "Oldest", "Tasks")
    for column in table.columns[1:-1]:
        column.justify = "right"
        column.no_wrap = True
    for each in keys:
        oldest = "?" if each.oldest is None else format_elapsed(each.oldest)
        counts = [f"{count:,}" for count in (each.waiting, each.parked, each.running)]
        tasks = ", ".join(each.tasks)
        table.add_row(each.key, *counts, oldest if each.waiting else "", tasks)
    return table


def queue_table(queues: Iterable[QueueReport]) -> Table:
    """Return a table of these queues."""
    table = Table("Queue", "Waiting", "Oldest", "Delayed", "Dead", "Consumers", "State")
    for column in table.columns[1:-1]:
        column.justify, column.no_wrap = "right", True
    for queue in queues:
        oldest = "" if not queue.waiting else "?" if queue.oldest is None else format_elapsed(queue.oldest)
        counts = ["?" if count is None else f"{count:,}" for count in (queue.delayed, queue.dead, queue.consumers)]
        table.add_row(queue.name, f"{queue.waiting:,}", oldest, *counts, _state(queue))
    return table


def _state(queue: QueueReport) -> Text:
    if queue.paused:
        return Text("paused", "yellow")
    if queue.consumers == 0:
        return Text("no consumer", "red" if queue.unconsumed else "dim")
    return Text("?" if queue.consumers is None else "ok")
