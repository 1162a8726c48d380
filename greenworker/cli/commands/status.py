"""``greenworker status``: shows the nodes that are alive, and what each does."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Any

from rich.table import Table
from rich.text import Text

from greenworker.app.remote.broadcast import by_node
from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.control import Control
from greenworker.cli import remote
from greenworker.cli.output import harmless
from greenworker.cli.project import SHOWN, client_app
from greenworker.cli.replies import error_of, make_console, make_table, span
from greenworker.control.inspect_commands import MOST_TOLD
from greenworker.settings.command_line import add_arguments

SUMMARY = "Show the workers that are alive, with what each does."
STATS = "stats"
OTHERS = ("active", "active_queues")
QUIET = "takes no new tasks"  # in place of the queues: the node shuts down, or got a SIGTSTP

_DESCRIPTION = """\
Show the nodes that answer on a broker, greenworker's and Celery's: slots and how many are in use, tasks taken since the
start, queues, time since the start, and memory at its highest."""

_EXAMPLES = """
examples:
  greenworker status -b amqp://rabbit.example/shop
  greenworker status -C shop.ini -d worker@host1 --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.description = _DESCRIPTION
    parser.epilog = remote.EXIT_CODES + _EXAMPLES
    remote.add_reach(parser)
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Ask all nodes, and print a row for each; returns the exit code. Raises GreenworkerError."""
    timeout = DEFAULT_TIMEOUT if namespace.timeout is None else namespace.timeout
    with client_app("status", namespace).control.connected() as control:
        nodes = _ask(control, namespace.destination, timeout)
    if namespace.json:
        remote.print_json(nodes)
    elif nodes:
        make_console().print(_table(harmless(nodes)))
    stats = {name: node[STATS] for name, node in nodes.items()}
    return remote.exit_code("status", STATS, stats, namespace.destination, timeout)


def _ask(control: Control, destination: list[str] | None, timeout: float) -> dict[str, dict[str, Any]]:
    """The answers of each node to STATS and to OTHERS: node -> command -> answer."""
    answers = by_node(control.broadcast(STATS, {}, destination, reply=True, timeout=timeout) or [])
    nodes = {node: {STATS: answer} for node, answer in answers.items()}
    for command in OTHERS if nodes else ():  # sent only to the nodes that answered, so as not to wait for others
        answers = by_node(control.broadcast(command, {}, list(nodes), reply=True, timeout=timeout) or [])
        for node, answer in answers.items():
            nodes[node][command] = answer
    return nodes


def _table(nodes: Mapping[str, Mapping[str, Any]]) -> Table:
    table = make_table("Node", "Running", "Taken", "Queues", "Up", "Memory")
    for column in (1, 2, 4, 5):
        table.columns[column].justify = "right"
        table.columns[column].no_wrap = True
    for name, node in sorted(nodes.items()):
        stats, active, queues = (node.get(command) for command in (STATS, *OTHERS))
        error = error_of(stats)
        if error is not None or not isinstance(stats, Mapping):
            table.add_row(name, "", "", Text(error or f"expected statistics, got {stats!r:.40}", "red"))
            continue
        pool = stats.get("pool") or {}
        slots = pool.get("max-concurrency", "?")
        running = len(active) if isinstance(active, list) else "?"
        if running == MOST_TOLD:  # there may be more, which only greenworker's nodes count
            running = pool.get("busy", running)
        taking = _taking(stats)
        names = [_queue(queue, taking.get("paused") or {}) for queue in queues] if isinstance(queues, list) else ["?"]
        memory_kib = (stats.get("rusage") or {}).get("maxrss")
        table.add_row(
            name,
            f"{running} of {slots}",
            str(sum((stats.get("total") or {}).values())),
            QUIET if taking.get("quiet") else ", ".join(names),
            span(float(stats.get("uptime") or 0)),
            f"{memory_kib // 1024} MiB" if isinstance(memory_kib, int) else "?",
        )
    return table


def _taking(stats: Mapping[str, Any]) -> Mapping[str, Any]:
    """What keeps the node from taking tasks: ``paused`` queues, ``quiet``. Celery's nodes do not tell."""
    taking: Any = stats
    for part in ("steps", "consumer", "tasks"):
        taking = taking.get(part) or {}
    return dict(taking)


def _queue(queue: Mapping[str, Any], paused: Mapping[str, str]) -> str:
    name = str(queue.get("name"))
    return f"{name} (paused)" if name in paused else name
