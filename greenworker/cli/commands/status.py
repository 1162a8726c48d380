"""``greenworker status``: shows the live nodes and their activity."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Any

from greenworker.app.remote.broadcast import by_node
from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.control import Control
from greenworker.cli import remote
from greenworker.cli.project import SHOWN, client_app
from greenworker.cli.replies import error_of, format_elapsed
from greenworker.cli.terminal import Console, Table, Text
from greenworker.control.inspect_commands import MAX_LISTED_TASKS
from greenworker.settings.command_line import add_arguments
from greenworker.settings.secrets import mask

SUMMARY = "List the running workers and their activity."
STATS = "stats"
DETAILS = ("active", "active_queues")
QUIET = "not accepting tasks"  # shown instead of the queues if the node is shutting down or received SIGTSTP

DESCRIPTION = """\
List the greenworker and Celery nodes that respond on a broker, with their used and total slots, total tasks since
startup, queues, uptime and peak memory. Under a supervisor, a node also has a generation, which each reload raises."""

EPILOG = f"""{remote.EXIT_CODES}
examples:
  greenworker status -b amqp://rabbit.example/shop
  greenworker status -C shop.ini -d worker@host1 --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    remote.add_destination_flags(parser)
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    """Query all nodes and print a row for each."""
    timeout = DEFAULT_TIMEOUT if namespace.timeout is None else namespace.timeout
    app = client_app("status", namespace)
    with app.control.connected() as control:
        nodes = _query(control, namespace.destination, timeout)
    if namespace.json:
        remote.print_json(nodes)
    elif nodes:
        Console().print(_table(nodes))
    stats = {name: node[STATS] for name, node in nodes.items()}
    return remote.exit_code(
        "status", STATS, stats, namespace.destination, timeout, broker=mask(app.settings.broker.url)
    )


def _query(control: Control, destination: list[str] | None, timeout: float) -> dict[str, dict[str, Any]]:
    """Return each node's replies to STATS and DETAILS, as node -> command -> reply."""
    replies = by_node(control.broadcast(STATS, {}, destination, reply=True, timeout=timeout) or [])
    nodes = {node: {STATS: reply} for node, reply in replies.items()}
    for command in DETAILS if nodes else ():  # only to the nodes that replied, to avoid waiting for others
        replies = by_node(control.broadcast(command, {}, list(nodes), reply=True, timeout=timeout) or [])
        for node, reply in replies.items():
            nodes[node][command] = reply
    return nodes


def _table(nodes: Mapping[str, Mapping[str, Any]]) -> Table:
    has_generations = any(isinstance(node[STATS], Mapping) and "generation" in node[STATS] for node in nodes.values())
    extra = ["Generation"] if has_generations else []
    table = Table("Node", "Running", "Total", "Queues", "Uptime", "Memory", *extra)
    for column in (1, 2, *range(4, len(table.columns))):
        table.columns[column].justify = "right"
        table.columns[column].no_wrap = True
    for name, node in sorted(nodes.items()):
        stats, active, queues = (node.get(command) for command in (STATS, *DETAILS))
        error = error_of(stats)
        if error is not None or not isinstance(stats, Mapping):
            table.add_row(name, "", "", Text(error or f"expected statistics, got {stats!r:.40}", "red"))
            continue
        pool = stats.get("pool") or {}
        slots = pool.get("max-concurrency", "?")
        running = len(active) if isinstance(active, list) else "?"
        if running == MAX_LISTED_TASKS:  # the list may be truncated; only greenworker nodes report the full count
            running = pool.get("busy", running)
        state = _consumer_state(stats)
        names = [_queue(queue, state.get("paused") or {}) for queue in queues] if isinstance(queues, list) else ["?"]
        memory_kib = (stats.get("rusage") or {}).get("maxrss")
        table.add_row(
            name,
            f"{running} of {slots}",
            str(sum((stats.get("total") or {}).values())),
            QUIET if state.get("quiet") else ", ".join(names),
            format_elapsed(float(stats.get("uptime") or 0)),
            f"{memory_kib // 1024} MiB" if isinstance(memory_kib, int) else "?",
            *([str(stats.get("generation", ""))] if has_generations else []),
        )
    return table


def _consumer_state(stats: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the node's consumer state: ``paused`` queues and ``quiet``. Celery nodes do not report it."""
    state: Any = stats
    for part in ("steps", "consumer", "tasks"):
        state = state.get(part) or {}
    return dict(state)


def _queue(queue: Mapping[str, Any], paused: Mapping[str, str]) -> str:
    name = str(queue.get("name"))
    return f"{name} (paused)" if name in paused else name
