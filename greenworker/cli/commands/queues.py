"""``greenworker queues``: shows every known queue with its backlog and consumers."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from dataclasses import asdict

from rich.table import Table
from rich.text import Text

from greenworker.app.remote.survey import QueueReport
from greenworker.cli import deployment
from greenworker.cli.output import escape_control_chars, warn
from greenworker.cli.project import client_app
from greenworker.cli.remote import print_json
from greenworker.cli.replies import format_elapsed, make_console, make_table
from greenworker.errors import EXIT_OK

SUMMARY = "List the queues, with their waiting, delayed and dead tasks."

DESCRIPTION = """\
List the queues that the app or a running worker declares or routes to. Add others, such as those that a router function
chooses, with -Q. Delayed tasks wait for an ETA, a retry or a limit. ? means that the broker does not tell.
--json adds each queue's demand, for autoscalers."""

EPILOG = """\
exit codes: 0 success; 64 usage error; 69 broker unavailable; 78 invalid settings

examples:
  greenworker queues -A shop.tasks
  greenworker queues -C shop.ini -Q tenant-7 --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Print a row for each queue."""
    app = client_app("queues", namespace, always_import=True)
    found = deployment.take_survey(app, namespace)
    if namespace.json:
        queues = {queue.name: {**asdict(queue), "unconsumed": queue.unconsumed} for queue in found.queues}
        paused = [asdict(each) for each in found.paused_tasks]
        print_json({"queues": queues, "delayed": found.delayed, "paused_tasks": paused, "broker": asdict(found.broker)})
    else:
        make_console().print(queue_table(found.queues))
        if any(queue.delayed is None for queue in found.queues):
            print(f"{found.delayed:,} delayed in all queues together")
        for each in found.paused_tasks:
            print(
                f"{escape_control_chars(each.pattern)} is paused since {each.since[:19]} UTC: {each.waiting:,} waiting"
            )
    if not found.nodes:
        warn("queues", deployment.no_workers(app, found, namespace.timeout))
    return EXIT_OK


def queue_table(queues: Iterable[QueueReport]) -> Table:
    """Return a table of these queues."""
    table = make_table("Queue", "Waiting", "Oldest", "Delayed", "Dead", "Consumers", "State")
    for column in table.columns[1:-1]:
        column.justify, column.no_wrap = "right", True
    for queue in queues:
        oldest = "" if not queue.depth else "?" if queue.oldest is None else format_elapsed(queue.oldest)
        counts = ["?" if count is None else f"{count:,}" for count in (queue.delayed, queue.dead, queue.consumers)]
        table.add_row(escape_control_chars(queue.name), f"{queue.depth or 0:,}", oldest, *counts, _state(queue))
    return table


def _state(queue: QueueReport) -> Text:
    if queue.paused:
        return Text("paused", "yellow")
    if queue.consumers == 0:
        return Text("no consumer", "red" if queue.unconsumed else "dim")
    return Text("?" if queue.consumers is None else "ok")
