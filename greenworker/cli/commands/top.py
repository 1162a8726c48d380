"""``greenworker top``: shows which task names take the most time, and where that time goes."""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict
from typing import Any, NamedTuple

from greenworker.app.remote.control import Control
from greenworker.app.remote.history import ask_costs
from greenworker.app.remote.stored_history import HistoryReader
from greenworker.app.remote.survey import ask_nodes, reply_timeout
from greenworker.app.services import history_store
from greenworker.broker.schema_changes import NoSchemaError
from greenworker.cli import deployment
from greenworker.cli.output import escape_control_chars, print_stderr, warn
from greenworker.cli.project import client_app
from greenworker.cli.remote import print_json
from greenworker.cli.replies import format_seconds, format_wait
from greenworker.cli.terminal import Console, Group, Table, Text
from greenworker.cli.values import empty_span_hint, format_time, past_time
from greenworker.control.diagnosis.costs import CostSummary, summarize_costs
from greenworker.control.diagnosis.model import listing
from greenworker.control.diagnosis.wire import read
from greenworker.errors import EXIT_OK
from greenworker.protocol.costs import PARTS, REST
from greenworker.protocol.history import LONG_PERIOD
from greenworker.settings.secrets import mask

SUMMARY = "Show which tasks take the most time, and where it goes."
EXIT_NO_WORKERS = 1
EXIT_NO_DEPLOY = 1
MAX_LISTED_DEPLOYS = 10
MAX_LISTED_HOSTS = 3
NOTABLE_WAIT = 0.05  # seconds for a host's limits
NOTABLE = 0.05  # the share of a run from which a part is compared
REFRESH_INTERVAL = 1.0  # seconds, besides the timeout for which it waits for the nodes
BAR_WIDTH = 20
MIN_WIDTH_FOR_SHARES = 175  # columns of the terminal, of which the figures take about 150
MIN_WIDTH_FOR_QUERIES = 110
OTHER_LINES = 8  # on the screen, besides the rows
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
and the rest. The task name with the most run time in all comes first. In a terminal, this refreshes until Ctrl-C.

With --since, compare an average run before and after a deploy of the last day, which needs [task] history. The task
name whose runs have gained or lost the most time in all comes first."""

EPILOG = """\
exit codes:
   0  success
   1  no greenworker node replied, or --since found no deploy
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker top -A shop.tasks
  greenworker top -C shop.ini --total --json
  greenworker top -C shop.ini --since 2h
"""


class Usage(NamedTuple):
    """What the ``nodes`` report. ``rates`` has each task's runs a second. See HostWaits for ``host_waits``."""

    nodes: Sequence[str]
    tasks: Sequence[CostSummary]
    rates: Mapping[str, float]
    in_children: Collection[str]
    host_waits: Mapping[str, Mapping[str, float]] = {}

    def as_json(self) -> dict[str, Any]:
        tasks = [
            {**asdict(task), "rate": self.rates[task.name], "in_children": task.name in self.in_children}
            for task in self.tasks
        ]
        return {"nodes": self.nodes, "tasks": tasks, "host_waits": self.host_waits}


def configure(parser: argparse.ArgumentParser) -> None:
    span = parser.add_mutually_exclusive_group()
    span.add_argument(
        "--since",
        metavar="TIME",
        type=past_time,
        help="show what changed with the first deploy in the last 2h, ..., or since 2031-01-31T14:00Z",
    )
    span.add_argument("--total", action="store_true", help="cover all runs since each node's start")
    parser.add_argument("--once", action="store_true", help="print once, as when the output is no terminal")
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Print the table once, or keep it on the screen."""
    try:
        return _show_changes(namespace) if namespace.since else _show(namespace)
    except NoSchemaError as exc:
        print_stderr(f"greenworker top: {exc}")
        return EXIT_NO_WORKERS


def _show(namespace: argparse.Namespace) -> int:
    app = client_app("top", namespace)
    console = Console()
    with app.control.connected() as control:
        report = _ask(control, namespace)
        if not report.nodes:
            print_stderr(f"No worker replied on {mask(app.settings.broker.url)}. Celery's workers do not answer top.")
            return EXIT_NO_WORKERS
        if namespace.json:
            print_json(report.as_json())
        elif not console.has_width:
            console.print(_screen(report, namespace.total, MIN_WIDTH_FOR_SHARES), soft_wrap=True)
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


def _show_changes(namespace: argparse.Namespace) -> int:
    app = client_app("top", namespace, always_import=True)  # its result backend may hold the history
    since = namespace.since.timestamp()
    with closing(history_store(app.settings)) as store:
        reader = HistoryReader(store)
        trends = reader.trends(LONG_PERIOD, "", since)
    for note in reader.notes():
        warn("top", note)
    deploy = trends["deploy"]
    if namespace.json:
        print_json({key: trends[key] for key in ("deploy", "deploys", "changes")})
    elif deploy is not None:
        title = f"An average run before and after the deploy of {format_time(deploy)}"
        changes = escape_control_chars(trends["changes"])
        Console().print(Group(title, _changes_table(changes) if changes else "None of its runs is stored yet."))
    if deploy is None:
        hint = empty_span_hint(namespace.since) or " That needs [task] history, and up to a minute."
        print_stderr(f"No deploy since {format_time(since)} is stored.{hint}")
    if others := [format_time(at) for at in trends["deploys"] if at != deploy]:
        print_stderr(f"The latest other deploys, for --since: {' '.join(others[-MAX_LISTED_DEPLOYS:])}")
    return EXIT_NO_DEPLOY if deploy is None else EXIT_OK


def _changes_table(changes: Sequence[Mapping[str, Any]]) -> Table:
    table = Table("Task", "Before", "After", "Change", "In all")
    for column in table.columns[1:]:
        column.justify = "right"
        column.no_wrap = True
    for task in changes:
        before, after = task["before"], task["after"]
        name = Text(task["name"], "bold")
        if before is None:
            table.add_row(name, "no runs", format_seconds(after["average"]), "", "")
            continue
        table.add_row(name, *_compared(before["average"], after["average"]), _signed(task["total_change"]))
        least = NOTABLE * max(before["average"], after["average"])
        for part, label in LABELS.items():
            old, new = _per_run(before, part), _per_run(after, part)
            if max(old or 0.0, new or 0.0) > least:
                table.add_row(f"  {label}", *_compared(old, new), "")
        if before["queries"] or after["queries"]:
            table.add_row("  queries", _queries(read(CostSummary, before)), _queries(read(CostSummary, after)), "", "")
        table.add_row("  runs", f"{before['runs']:,}", f"{after['runs']:,}", "", "")
    return table


def _per_run(task: Mapping[str, Any], part: str) -> float | None:
    seconds = task["parts"][part]
    return None if seconds is None else float(seconds / task["runs"])


def _compared(old: float | None, new: float | None) -> list[str]:
    change = "" if old is None or new is None else _signed(new - old)
    return [format_seconds(old) or "unknown", format_seconds(new) or "unknown", change]


def _signed(seconds: float) -> str:
    return ("-" if seconds < 0 else "+") + format_seconds(abs(seconds))


def _queries(task: CostSummary) -> str:
    return "?" if task.queries is None else f"{task.queries / task.runs:,.1f}"


def _ask(control: Control, namespace: argparse.Namespace) -> Usage:
    nodes = ask_nodes(control, namespace.timeout)
    replies = ask_costs(control, nodes, recent=not namespace.total, timeout=reply_timeout(namespace.timeout))
    rates: dict[str, float] = defaultdict(float)
    for reply in replies.values():
        for name, costs in reply["tasks"].items():
            rates[name] += costs["runs"] / reply["seconds"]  # each node's figures cover a different time
    in_children = {name for reply in replies.values() for name in reply["in_children"]}
    tasks = summarize_costs(reply["tasks"] for reply in replies.values())
    return Usage(sorted(replies), tasks, rates, in_children, _host_waits(replies.values()))


def _host_waits(replies: Iterable[Mapping[str, Any]]) -> dict[str, dict[str, float]]:
    """Return the calls that wait on all nodes, and the wait on the worst one, starting with the longest."""
    hosts: dict[str, dict[str, float]] = defaultdict(lambda: {"waiting": 0, "wait_seconds": 0.0})
    for reply in replies:
        for host, waits in reply["host_waits"].items():
            hosts[host]["waiting"] += waits["waiting"]
            hosts[host]["wait_seconds"] = max(hosts[host]["wait_seconds"], waits["wait_seconds"])
    return dict(sorted(hosts.items(), key=lambda pair: -pair[1]["wait_seconds"]))


def _describe_host_waits(usage: Usage) -> list[Text]:
    hosts = [
        f"{host} ({waits['waiting']:,} waiting, lately for {format_seconds(waits['wait_seconds'])})"
        for host, waits in usage.host_waits.items()
        if waits["waiting"] or waits["wait_seconds"] >= NOTABLE_WAIT
    ]
    text = escape_control_chars(", ".join(hosts[:MAX_LISTED_HOSTS]))
    return [Text(f"Calls wait for the limits of: {text}", no_wrap=True)] if hosts else []


def _screen(usage: Usage, is_total: bool, width: int, rows: int | None = None) -> Group:
    runs = sum(task.runs for task in usage.tasks)
    when = "since their start" if is_total else "in about the last minute"
    title = f"{format_time(time.time())}  {runs:,} run(s) on {len(usage.nodes)} node(s) {when}"
    if not usage.tasks:
        return Group(title, *_describe_host_waits(usage))
    tasks = usage.tasks[:rows]
    legend = Text("  ").join(Text(f"{mark} {LABELS[part]}", style) for part, (mark, style) in STYLES.items())
    if width >= MIN_WIDTH_FOR_QUERIES:
        legend += Text("  ? unknown")
    in_children = escape_control_chars(listing(task.name for task in tasks if task.name in usage.in_children))
    notes = [Text(f"In child processes: {in_children}", no_wrap=True)] if in_children else []
    return Group(title, _table(tasks, usage.rates, width), "", legend, *notes, *_describe_host_waits(usage))


def _table(tasks: Sequence[CostSummary], rates: Mapping[str, float], width: int) -> Table:
    shares = LABELS if width >= MIN_WIDTH_FOR_SHARES else {}
    more = ["Wait p95", "Run p95", "Queries"] if width >= MIN_WIDTH_FOR_QUERIES else []
    table = Table("Task", "Rate", "Errors", "Run p50", *more, "Total", "Time goes to", *shares.values())
    table.gap = 2
    for column in table.columns[1:]:
        column.justify = "left" if column.header == "Time goes to" else "right"
        column.no_wrap = True
    for task in tasks:
        rate = rates[task.name]
        wait = format_wait(task.wait_p95, task.stamped, task.runs)
        details = [wait, format_seconds(task.run_p95), _queries(task)]
        table.add_row(
            escape_control_chars(task.name),
            f"{rate:,.1f}/s" if rate >= 0.1 else f"{rate * 3600:,.0f}/h",
            f"{task.failed + task.retried:,}",
            format_seconds(task.run_p50),
            *details[: len(more)],
            format_seconds(task.seconds),
            _bar(task.parts),
            *(_share(task.parts[part], task.seconds) for part in shares),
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
