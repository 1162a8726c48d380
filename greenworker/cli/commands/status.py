"""``greenworker status``: shows the live nodes and their activity."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from greenworker.app.remote.broadcast import by_node
from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.control import Control
from greenworker.base.records import record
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


@record
class NodeStatus:
    """A row of the table. A value is None if the node has not told it."""

    running: int | None
    slots: int | None
    total: int
    queues: Sequence[str] | None
    paused: Collection[str]
    is_quiet: bool
    uptime: float
    memory_kib: int | None
    generation: int | None


def _read_status(stats: Mapping[str, Any], active: object, queues: object) -> NodeStatus:
    """Read a node's replies, which are in Celery's format. Celery's own nodes tell nothing about their consumer."""
    pool = stats.get("pool") or {}
    consumer = stats
    for part in ("steps", "consumer", "tasks"):
        consumer = consumer.get(part) or {}
    running = len(active) if isinstance(active, list) else None
    if running == MAX_LISTED_TASKS:  # the list may be truncated; only greenworker nodes report the full count
        running = pool.get("busy", running)
    memory_kib = (stats.get("rusage") or {}).get("maxrss")
    return NodeStatus(
        running=running,
        slots=pool.get("max-concurrency"),
        total=sum((stats.get("total") or {}).values()),
        queues=[str(queue.get("name")) for queue in queues] if isinstance(queues, list) else None,
        paused=consumer.get("paused") or (),
        is_quiet=bool(consumer.get("quiet")),
        uptime=float(stats.get("uptime") or 0),
        memory_kib=memory_kib if isinstance(memory_kib, int) else None,
        generation=stats.get("generation"),
    )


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
        else:
            table.add_row(*[name, *_cells(_read_status(stats, active, queues))][: len(table.columns)])
    return table


def _cells(node: NodeStatus) -> list[str]:
    queues = ["?"] if node.queues is None else node.queues
    return [
        " of ".join("?" if count is None else str(count) for count in (node.running, node.slots)),
        str(node.total),
        QUIET if node.is_quiet else ", ".join(f"{name} (paused)" if name in node.paused else name for name in queues),
        format_elapsed(node.uptime),
        "?" if node.memory_kib is None else f"{node.memory_kib // 1024} MiB",
        "" if node.generation is None else str(node.generation),
    ]
