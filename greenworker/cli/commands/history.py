"""``greenworker history``: searches the runs that have finished."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime
from typing import Any

from greenworker.app.app import App
from greenworker.app.history import MAX_LIMIT
from greenworker.app.remote.history import search_nodes
from greenworker.app.remote.stored_history import HistoryReader
from greenworker.app.remote.survey import ask_nodes, reply_timeout
from greenworker.app.services import history_store
from greenworker.broker.schema_changes import NoSchemaError
from greenworker.cli import deployment
from greenworker.cli.output import escape_control_chars, print_stderr, warn
from greenworker.cli.project import client_app
from greenworker.cli.remote import print_json
from greenworker.cli.replies import format_seconds, format_wait
from greenworker.cli.terminal import Console, Table, Text
from greenworker.cli.values import empty_span_hint, format_time, key_label, past_time
from greenworker.errors import EXIT_OK, UsageError
from greenworker.protocol.attempts import latest_first
from greenworker.protocol.history import RUNS, Query
from greenworker.protocol.results import FAILURE, IGNORED, PENDING, REJECTED, RETRY, REVOKED, SUCCESS
from greenworker.settings.command_line import WORDS

SUMMARY = "Search the runs that have finished."
EXIT_NOT_FOUND = 1
MIN_WIDTH_FOR_COLUMNS = 176  # of the terminal; in a narrower one, each run takes two lines
# The name of each state on the command line, and its style
STATES = {
    SUCCESS: ("succeeded", "green"),
    FAILURE: ("failed", "red"),
    RETRY: ("retried", "yellow"),
    REJECTED: ("rejected", "red"),
    REVOKED: ("revoked", "dim"),
    IGNORED: ("ignored", "dim"),
    PENDING: ("requeued", "dim"),
}

DESCRIPTION = """\
List the latest runs that match all of the given filters, one for each attempt, oldest first. This reads the history
that workers keep with [task] history. If that has no match, it asks the workers, which remember their latest runs
without their arguments. "greenworker task ID" shows the details of one task. A TIME without an offset is in the
host's time zone, whatever the project sets."""

EPILOG = """\
exit codes:
   0  success
   1  no run matched
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker history -C shop.ini --key customer=acme --task 'shop.*' --state failed --since 2h
  greenworker history -C shop.ini --search order-1047 --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] [ID]"
    parser.add_argument(WORDS, metavar="ID", nargs="*", help="select the attempts of one task, and its children")
    parser.add_argument(
        "--key",
        metavar="NAME=VALUE",
        type=key_label,
        action="append",
        help="select by the key of a limit; can be repeated",
    )
    parser.add_argument("--task", metavar="PATTERN", default="", help="select by task name; * matches any text")
    parser.add_argument("--state", type=_state, help=f"select by outcome: {_state_names()}")
    parser.add_argument(
        "--since", metavar="TIME", type=past_time, help="select runs of the last 2h, ..., or since 2031-01-31T14:00Z"
    )
    parser.add_argument("--until", metavar="TIME", type=past_time, help="select runs that had ended by then")
    parser.add_argument(
        "--search", metavar="TEXT", default="", help="select by part of the id, name, keys, arguments, result or error"
    )
    parser.add_argument("--limit", metavar="N", type=int, default=50, help="how many runs to list (default: 50)")
    deployment.add_flags(parser)


def _state_names() -> str:
    return ", ".join(name for name, _ in STATES.values())


def _state(text: str) -> str:
    for state, (name, _) in STATES.items():
        if text.lower() in (name, state.lower()):
            return state
    raise argparse.ArgumentTypeError(f"expected one of {_state_names()}, got {text!r}")


def run(namespace: argparse.Namespace) -> int:
    """Search, and print the matches."""
    query = _query(namespace)
    app = client_app("history", namespace, always_import=True)  # its result backend may hold the history
    with closing(history_store(app.settings)) as store:
        reader = HistoryReader(store)
        found = reader.search(query, namespace.limit)
        oldest = store.oldest(RUNS)
    for note in reader.notes():
        warn("history", note)
    if not found:
        found = _ask_workers(app, query, namespace)
    found = latest_first(found)
    if namespace.json:
        print_json({"runs": found[::-1], "oldest": oldest})
    elif found:
        _print(escape_control_chars(found[::-1]))
    if not found and (hint := empty_span_hint(namespace.since, namespace.until)):
        print_stderr(f"No run matches.{hint}")
    elif oldest is None:
        print_stderr("No history is stored, so only the workers' latest runs were searched. Set [task] history = 24h.")
    elif not found:
        print_stderr(f"No run matches. The history goes back to about {format_time(oldest)}.")
    if len(found) == namespace.limit:
        print_stderr(f"Listed the latest {namespace.limit:,}; see --limit.")
    return EXIT_OK if found else EXIT_NOT_FOUND


def _query(namespace: argparse.Namespace) -> Query:
    if len(namespace.words) > 1:
        raise UsageError(f"expected at most one task id, got {len(namespace.words)}; see --help")
    if not 1 <= namespace.limit <= MAX_LIMIT:
        raise UsageError(f"--limit: expected a number from 1 to {MAX_LIMIT:,}, got {namespace.limit}")
    return Query(
        family=namespace.words[0] if namespace.words else "",
        keys=namespace.key or (),
        task=namespace.task,
        state=namespace.state or "",
        search=namespace.search,
        since=namespace.since and namespace.since.timestamp(),
        until=namespace.until and _end_of_second(namespace.until),
    )


def _ask_workers(app: App, query: Query, namespace: argparse.Namespace) -> list[dict[str, Any]]:
    with suppress(NoSchemaError), app.control.connected() as control:
        nodes = ask_nodes(control, namespace.timeout)
        return search_nodes(control, nodes, query, namespace.limit, reply_timeout(namespace.timeout))
    return []


def _print(entries: Sequence[Mapping[str, Any]]) -> None:
    console = Console()
    if console.width >= MIN_WIDTH_FOR_COLUMNS:
        console.print(_table(entries))
        return
    for entry in entries:
        console.print(
            Text("  ").join([Text(format_time(entry["at"])), _state_text(entry), Text(entry["name"], "bold")])
        )
        took = "" if entry["runtime"] is None else f"took {format_seconds(entry['runtime'])}"
        facts = [entry["id"], f"attempt {entry['attempt']}", took, *entry["keys"]]
        for line in "  ".join(filter(None, facts)), entry["arguments"], _outcome_text(entry):
            if line:
                console.print(Text(f"    {line}"), soft_wrap=True)


def _table(entries: Sequence[Mapping[str, Any]]) -> Table:
    table = Table("Ended", "State", "Task", "Id", "Attempt", "Wait", "Run", "Arguments", "Outcome")
    for column in table.columns[:7]:
        column.no_wrap = True
    for column in table.columns[4:7]:
        column.justify = "right"
    for entry in entries:
        table.add_row(
            *(format_time(entry["at"]), _state_text(entry), entry["name"], entry["id"], str(entry["attempt"] or "")),
            *(format_wait(entry["waited"], entry["wait_error"] is not None), format_seconds(entry["runtime"])),
            entry["arguments"] or " ".join(entry["keys"]),
            _outcome_text(entry),
        )
    return table


def _end_of_second(moment: datetime) -> float:
    """Times are printed without their fraction, and ``--until`` must include the run whose time it was given."""
    return moment.replace(microsecond=moment.microsecond or 999_999).timestamp()


def _state_text(entry: Mapping[str, Any]) -> Text:
    return Text(*STATES.get(entry["state"], (entry["state"].lower(), "")))


def _outcome_text(entry: Mapping[str, Any]) -> str:
    """Return a run's error or result, on one line."""
    text = f"{entry['exception']}: {entry['error']}" if entry["exception"] else entry["result"] or ""
    return " ".join(text.splitlines())
