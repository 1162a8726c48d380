"""``greenworker top``: shows which task names take the most time, and where that time goes."""

from __future__ import annotations

import argparse
import time
from collections.abc import Mapping, Sequence
from typing import Any

from greenworker.app.remote.control import Control
from greenworker.app.remote.history import ask_costs
from greenworker.app.remote.survey import ask_nodes, reply_timeout
from greenworker.broker.schema_changes import NoSchemaError
from greenworker.cli import deployment
from greenworker.cli.output import escape_control_chars, print_stderr
from greenworker.cli.project import client_app
from greenworker.cli.remote import print_json
from greenworker.cli.replies import format_seconds, format_wait
from greenworker.cli.terminal import Console, Group, Table, Text
from greenworker.cli.values import format_time
from greenworker.errors import EXIT_OK
from greenworker.protocol.costs import PARTS, REST, describe_tasks, sum_by_name
from greenworker.settings.secrets import mask

SUMMARY = "Show which tasks take the most time, and where it goes."
EXIT_NO_WORKERS = 1
REFRESH_INTERVAL = 1.0  # seconds, besides the timeout for which it waits for the nodes
BAR_WIDTH = 20
MIN_WIDTH_FOR_SHARES = 150  # columns of the terminal
MIN_WIDTH_FOR_QUERIES = 110
OTHER_LINES = 6  # on the screen, besides the rows
# Each part has its own character too, so that the bar can be read without colours.
STYLES = {
    "cpu": ("#", "red"),
    "database": ("=", "blue"),
    "calls": ("~", "green"),
    "connection": ("+", "magenta"),
    "loop": ("!", "yellow"),
    "core": ("x", "cyan"),
    REST: (".", "dim"),
}
LABELS = {**PARTS, REST: REST}

DESCRIPTION = """\
Show each task name's rate, errors, wait and run time during about the last minute, on all greenworker nodes. The bar
splits its run time into CPU time, database queries, outgoing calls, waiting for a connection, the event loop or a core,
and the rest. The task name with the most run time in all comes first. In a terminal, this refreshes until Ctrl-C."""

EPILOG = """\
exit codes:
   0  success
   1  no greenworker node replied
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker top -A shop.tasks
  greenworker top -C shop.ini --total --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--total", action="store_true", help="cover all runs since each node's start")
    parser.add_argument("--once", action="store_true", help="print once, as when the output is no terminal")
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Print the table once, or keep it on the screen."""
    try:
        return _show(namespace)
    except NoSchemaError as exc:
        print_stderr(f"greenworker top: {exc}")
        return EXIT_NO_WORKERS


def _show(namespace: argparse.Namespace) -> int:
    app = client_app("top", namespace)
    console = Console()
    with app.control.connected() as control:
        report = _ask(control, namespace)
        if not report["nodes"]:
            print_stderr(f"No greenworker node with this command replied on {mask(app.settings.broker.url)}.")
            return EXIT_NO_WORKERS
        if namespace.json:
            print_json(report)
        elif namespace.once or not console.is_terminal:
            console.print(_screen(report, namespace.total, console.width))
        else:
            try:
                with console.live(screen=True) as draw:
                    while True:
                        rows = max(1, console.height - OTHER_LINES)
                        draw(_screen(report, namespace.total, console.width, rows))
                        time.sleep(REFRESH_INTERVAL)
                        report = _ask(control, namespace)
            except KeyboardInterrupt:  # the way to leave
                pass
    return EXIT_OK


def _ask(control: Control, namespace: argparse.Namespace) -> dict[str, Any]:
    nodes = ask_nodes(control, namespace.timeout)
    replies = ask_costs(control, nodes, recent=not namespace.total, timeout=reply_timeout(namespace.timeout))
    tasks = describe_tasks(sum_by_name(reply["tasks"] for reply in replies.values()))
    for task in tasks:  # each node's figures cover a different time
        own = [reply for reply in replies.values() if task["name"] in reply["tasks"]]
        task["rate"] = sum(reply["tasks"][task["name"]]["runs"] / reply["seconds"] for reply in own)
    return {"nodes": sorted(replies), "tasks": tasks}


def _screen(report: Mapping[str, Any], is_total: bool, width: int, rows: int | None = None) -> Group:
    tasks = escape_control_chars(report["tasks"])
    runs = sum(task["runs"] for task in tasks)
    when = "since their start" if is_total else "in about the last minute"
    title = f"{format_time(time.time())}  {runs:,} run(s) on {len(report['nodes'])} node(s) {when}"
    if not tasks:
        return Group(title)
    legend = Text("  ").join(Text(f"{mark} {LABELS[part]}", style) for part, (mark, style) in STYLES.items())
    if width >= MIN_WIDTH_FOR_QUERIES:
        legend += Text("  ? unknown")
    return Group(title, _table(tasks[:rows], width), "", legend)


def _table(tasks: Sequence[Mapping[str, Any]], width: int) -> Table:
    shares = LABELS if width >= MIN_WIDTH_FOR_SHARES else {}
    more = ["Wait p95", "Run p95", "Queries"] if width >= MIN_WIDTH_FOR_QUERIES else []
    table = Table("Task", "Rate", "Errors", "Run p50", *more, "Total", "Time goes to", *shares.values())
    table.gap = 2
    for column in table.columns[1:]:
        column.justify = "left" if column.header == "Time goes to" else "right"
        column.no_wrap = True
    for task in tasks:
        queries = "?" if task["queries"] is None else f"{task['queries'] / task['runs']:,.1f}"
        details = [
            format_wait(task["wait_p95"], task["stamped"], task["runs"]),
            format_seconds(task["run_p95"]),
            queries,
        ]
        table.add_row(
            task["name"],
            f"{task['rate']:,.1f}/s" if task["rate"] >= 0.1 else f"{task['rate'] * 3600:,.0f}/h",
            f"{task['failed'] + task['retried']:,}",
            format_seconds(task["run_p50"]),
            *details[: len(more)],
            format_seconds(task["seconds"]),
            _bar(task["parts"]),
            *(_share(task["parts"][part], task["seconds"]) for part in shares),
        )
    return table


def _share(seconds: float | None, total: float) -> str:
    return "?" if seconds is None else f"{seconds / total if total else 0:.0%}"


def _bar(parts: Mapping[str, float | None]) -> Text:
    total = sum(filter(None, parts.values()))
    bar = Text()
    covered = 0.0
    for part, (mark, style) in STYLES.items():
        covered += parts[part] or 0.0
        end = round(BAR_WIDTH * covered / total) if total else 0
        bar += Text(mark * (end - bar.width), style)
    return bar
