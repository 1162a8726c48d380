"""``greenworker dead``: lists, shows, requeues or deletes the messages in dead-letter queues."""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import json
import pprint
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from greenworker.app.app import App
from greenworker.app.masking import masked_content, masked_headers, parameters_of
from greenworker.app.remote.dead_letters import (
    CHUNK,
    FoundDeadLetter,
    dead_name,
    find_dead_letters,
    requeue_dead_letters,
)
from greenworker.base import patterns
from greenworker.broker.dead_letters import DeadQueue
from greenworker.cli.output import confirm_delete, one_line
from greenworker.cli.project import SHOWN_WITH_QUEUES, client_app, use_project_zone
from greenworker.cli.replies import format_elapsed
from greenworker.cli.terminal import Console, Table, Text, multiline
from greenworker.cli.values import format_time, positive_int
from greenworker.errors import EXIT_OK, MalformedMessage, UsageError
from greenworker.protocol.dead_letters import DeadLetterInfo, DeathRecord, has_body
from greenworker.protocol.display import bounded_text
from greenworker.protocol.message import BROKER_HEADERS, Envelope, decode_task
from greenworker.settings.command_line import WORDS, add_arguments
from greenworker.settings.secrets import mask

COMMAND = "dead"
SUMMARY = "List, show, requeue or delete dead-lettered messages."
EXIT_NOT_FOUND = 1
DEFAULT_LIST_LIMIT = 100  # messages that ``list`` shows without --limit
MAX_MESSAGES = 10_000  # per run, because they are all held in memory
MIN_ID_CHARS = 4  # minimum length of an abbreviated id
SHORT_ID_CHARS = 8  # length of an id in the list; longer if needed to keep the ids distinct
MAX_BODY_CHARS = 10_000  # for a body that cannot be decoded
MIN_REASON_CHARS = 20
MIN_WIDTH_FOR_TIMES = 120  # of the terminal; a narrower list has room only for ages
type MoreFields = Sequence[Mapping[str, Any]]  # for each message, if any
_NOT_SHOWN = BROKER_HEADERS | {"argsrepr", "kwargsrepr"}

DESCRIPTION = """\
Manage the dead-letter queues (NAME.dead) of [worker] queues (-Q). They hold messages that could not be processed, were
not signed, were rejected by their task, or repeatedly crashed the worker process.

  list          show one line per message: task, time, attempts and reason
  show ID...    show all details: arguments, headers and dead-letter history, with secrets masked
  retry ID...   requeue messages, unchanged, to their original queue
  drop ID...    delete messages permanently, after confirmation

An ID can be abbreviated to a unique prefix. Instead of IDs, select messages with --task, --reason or --all. A message
is only removed from the dead-letter queue after it has been requeued, so interrupting the command loses nothing."""

EPILOG = """\
exit codes:
   0  success
   1  no message matched, an ID was not found, or you declined
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker dead list -C shop.ini
  greenworker dead show 3f2a9c1e -C shop.ini
  greenworker dead retry --task 'shop.*' --reason crashed -C shop.ini
  greenworker dead drop --reason malformed --force -C shop.ini
  greenworker dead list --json -C shop.ini | jq -r .id
"""


def configure(parser: argparse.ArgumentParser) -> None:
    reasons = "malformed, unsigned, unknown, rejected, crashed, or part of the reason text"
    add_flags(parser, reason=f"select messages by reason: {reasons}", asking="drop")


def add_flags(parser: argparse.ArgumentParser, *, reason: str, asking: str) -> None:
    """Add the flags that ``failed`` has too. ``reason`` is the help of --reason, ``asking`` the actions that ask."""
    parser.usage = "%(prog)s list|show|retry|drop [OPTIONS] [ID ...]"
    parser.add_argument(WORDS, nargs="*", metavar="ACTION [ID ...]", help="the action, and the messages to apply it to")
    parser.add_argument("--task", metavar="PATTERN", help="select messages by task name; * matches any characters")
    parser.add_argument("--reason", metavar="TEXT", help=reason)
    parser.add_argument("--all", action="store_true", help="select all messages (retry, drop)")
    parser.add_argument(
        "--limit",
        type=positive_int(MAX_MESSAGES),
        metavar="N",
        help=f"maximum number of messages (default for list: {DEFAULT_LIST_LIMIT})",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line (list, show)")
    parser.add_argument("--unmasked", action="store_true", help="also print the secret and hidden arguments (show)")
    parser.add_argument("-f", "--force", action="store_true", help=f"do not ask for confirmation ({asking})")
    add_arguments(parser, shown=SHOWN_WITH_QUEUES)


def read_action(command: str, namespace: argparse.Namespace, filters: Sequence[str]) -> tuple[str, list[str], int]:
    """Return the action, the ids and the limit. ``filters`` are the flags that select messages. Raises UsageError."""
    action, *ids = namespace.words or [""]
    if action not in ACTIONS:
        raise UsageError(f"expected one of {', '.join(ACTIONS)}, got {action or 'nothing'}; see --help")
    if action != "list" and not (ids or namespace.all or any(getattr(namespace, name) for name in filters)):
        flags = ", ".join(f"--{name}" for name in filters)
        raise UsageError(
            f"no messages selected; pass IDs, {flags} or --all, such as: greenworker {command} {action} ID"
        )
    short = next((word for word in ids if len(word) < MIN_ID_CHARS), None)
    if short is not None:
        raise UsageError(f"expected at least {MIN_ID_CHARS} characters of an ID, got {short!r}")
    return action, ids, namespace.limit or (DEFAULT_LIST_LIMIT if action == "list" else MAX_MESSAGES)


def run(namespace: argparse.Namespace) -> int:
    """Find the selected messages and apply the action to them."""
    action, ids, limit = read_action(COMMAND, namespace, ("task", "reason"))
    chosen = bool(ids or namespace.task or namespace.reason)
    app = client_app(COMMAND, namespace)
    with contextlib.ExitStack() as stack:
        dead_letters = matching(find_dead_letters(app, app.settings.worker.consumed_queues, stack), ids, namespace)
        found = sorted(itertools.islice(dead_letters, limit), key=lambda each: each.content.last_death.at or "")
        is_complete = next(dead_letters, None) is None
        if action in READ_ONLY_ACTIONS:
            # Release the messages before printing: on RabbitMQ they are hidden from other clients while we hold them
            stack.close()
        found = resolve_ids(ids, found)
        if not found:
            names = ", ".join(dead_name(name) for name in app.settings.worker.consumed_queues)
            print(f"No {'matching ' if chosen else ''}dead letters in {names}.", file=sys.stderr)
            return EXIT_NOT_FOUND
        code = ACTIONS[action](app, found, namespace)
        missing = [word for word in ids if not any(each.content.id.startswith(word) for each in found)]
        if not is_complete:
            print(f"Stopped after {len(found)}, but there are more; see --limit.", file=sys.stderr)
        elif missing:
            print(f"No such dead letter: {', '.join(missing)}", file=sys.stderr)
            return EXIT_NOT_FOUND
        return code


# --- finding


def matching(
    dead_letters: Iterator[FoundDeadLetter], ids: Sequence[str], namespace: argparse.Namespace
) -> Iterator[FoundDeadLetter]:
    """Yield the selected dead letters. Stop reading once every ID has an exact match."""
    missing = set(ids)
    for each in dead_letters:
        if matches(each.content, ids, namespace.task, namespace.reason):
            yield each
            missing.discard(each.content.id)
            if ids and not missing:
                return


def matches(info: DeadLetterInfo, ids: Sequence[str], task: str | None, reason: str | None) -> bool:
    """Return whether a message has one of ``ids``, if there are any, and passes --task and --reason."""
    if ids and not info.id.startswith(tuple(ids)):
        return False
    if task is not None and not patterns.matches(info.task or "", task):
        return False
    death = info.last_death
    return reason is None or reason == death.kind or reason.lower() in death.reason.lower()


def resolve_ids[Found: FoundDeadLetter](ids: Sequence[str], found: Sequence[Found]) -> list[Found]:
    """Return the dead letters that ``ids`` refer to. An exact match excludes longer IDs with that prefix.

    Raise UsageError if an abbreviated ID is ambiguous.
    """
    known = {each.content.id for each in found}
    short = [word for word in ids if word not in known]
    for word in short:
        candidates = sorted(each for each in known if each.startswith(word))
        if len(candidates) > 1:
            raise UsageError(
                f"{word!r} is ambiguous: it matches {len(candidates)} IDs, such as {candidates[0]} and {candidates[1]}"
            )
    return [each for each in found if not ids or each.content.id in ids or each.content.id.startswith(tuple(short))]


# --- actions


def _list(app: App, found: Sequence[FoundDeadLetter], namespace: argparse.Namespace) -> int:
    if namespace.json:
        print_json([each.content for each in found])
    else:
        show_list(Console(), [each.content for each in found])
    return EXIT_OK


def _show(app: App, found: Sequence[FoundDeadLetter], namespace: argparse.Namespace) -> int:
    project = use_project_zone(COMMAND, namespace) or app
    infos = [each.content for each in found]
    contents = [shown_content(app, each, parameters_of(project, each.content.task), namespace) for each in found]
    if namespace.json:
        print_json(infos, contents)
    else:
        show_details(Console(), infos, contents)
    return EXIT_OK


def _retry(app: App, found: Sequence[FoundDeadLetter], namespace: argparse.Namespace) -> int:
    truncated = [each.content.id for each in found if not has_body(each.letter.envelope)]
    if truncated:
        print(
            f"Not requeued because their bodies were too large to store: {one_line(', '.join(truncated))}",
            file=sys.stderr,
        )
        found = [each for each in found if each.content.id not in truncated]
    return _apply("requeued", _by_queue(found), functools.partial(requeue_dead_letters, app))


def _drop(app: App, found: Sequence[FoundDeadLetter], namespace: argparse.Namespace) -> int:
    what = "1 dead letter" if len(found) == 1 else f"{len(found)} dead letters"
    groups = {queue: [each.letter for each in group] for queue, group in _by_queue(found).items()}
    if not namespace.force:
        for queue in groups:
            queue.release()  # the user may take a long time to answer
        if not confirm_delete(f"{what} on {mask(app.settings.broker.url)}"):
            return EXIT_NOT_FOUND
        groups = {queue: list(queue.reacquire(group)) for queue, group in groups.items()}
    return _apply("deleted", groups, lambda queue, group: queue.drop(group))


def _by_queue(found: Sequence[FoundDeadLetter]) -> dict[DeadQueue, list[FoundDeadLetter]]:
    groups: dict[DeadQueue, list[FoundDeadLetter]] = {}
    for each in found:
        groups.setdefault(each.queue, []).append(each)
    return groups


def _apply[Item](
    verb: str, groups: Mapping[DeadQueue, list[Item]], action: Callable[[DeadQueue, list[Item]], int]
) -> int:
    """Call ``action`` on each queue's messages in chunks, and print the count with ``verb``, such as "deleted"."""
    count = 0
    try:
        for queue, dead_letters in groups.items():
            for start in range(0, len(dead_letters), CHUNK):
                count += action(queue, dead_letters[start : start + CHUNK])
    finally:
        print(f"{count} {'message' if count == 1 else 'messages'} {verb}")
    return EXIT_OK if count else EXIT_NOT_FOUND


ACTIONS = {"list": _list, "show": _show, "retry": _retry, "drop": _drop}
READ_ONLY_ACTIONS = {"list", "show"}


# --- printing ---------------------------------------------------------------------------------------------------------


def print_json(dead_letters: Sequence[DeadLetterInfo], more: MoreFields = ()) -> None:
    """Print one line of JSON per dead letter."""
    for index, info in enumerate(dead_letters):
        death, *history = [asdict(each) for each in info.deaths]
        fields = {"id": info.id, "task": info.task, **death, "history": history, **(more[index] if more else {})}
        print(json.dumps(fields, default=str))


def show_list(console: Console, dead_letters: Sequence[DeadLetterInfo], arguments: Sequence[str] = ()) -> None:
    """Print a table with a row per dead letter, and its ``arguments``. The reason is truncated to fit the terminal."""
    id_chars = _distinct_prefix_length({info.id for info in dead_letters})
    with_queue = len({info.last_death.queue for info in dead_letters}) > 1
    last = ["Arguments", "Error"] if arguments else ["Reason"]
    when = "Time" if console.width >= MIN_WIDTH_FOR_TIMES else "Age"
    table = Table("ID", "Task", *(["Queue"] if with_queue else []), when, "Attempts", *last)
    rows = [_cells(info, id_chars, with_queue, console.width) for info in dead_letters]
    for row, text in zip(rows, arguments, strict=False):
        row.insert(-1, bounded_text(one_line(text), console.width // 6))
    names = [str(column.header) for column in table.columns]
    for column in table.columns:
        column.no_wrap = column.header in ("ID", "Time")  # they are copied
    widths = [max(map(len, column)) for column in zip(names, *rows, strict=True)]
    reason_width = max(MIN_REASON_CHARS, console.width - sum(widths[:-1]) - table.gap * (len(widths) - 1))
    for *cells, reason in rows:
        table.add_row(*map(Text, cells), Text(bounded_text(reason, reason_width)))
    console.print(table)


def _cells(info: DeadLetterInfo, id_chars: int, with_queue: bool, width: int) -> list[str]:
    death = info.last_death
    when = _time(death.at) if width >= MIN_WIDTH_FOR_TIMES else _age(death.at)
    cells = [info.id[:id_chars], info.task or "-", *([death.queue] if with_queue else []), when]
    cells = [bounded_text(cell, width // 3) for cell in [*cells, str(death.tries or "-")]]
    return [one_line(cell) for cell in [*cells, f"{death.kind}: {death.reason}"]]


def show_details(console: Console, dead_letters: Sequence[DeadLetterInfo], contents: MoreFields) -> None:
    """Print the full details of each dead letter."""
    for info, content in zip(dead_letters, contents, strict=True):
        console.print(Text(f"{info.task or 'no task'}  {info.id}", "bold"))
        table = Table("", "", gap=2)
        table.columns[0].no_wrap = True
        for number, death in enumerate(info.deaths):
            table.add_row(Text("previously" if number else "reason", "dim"), multiline(_describe(death)))
        headers = {name: value for name, value in content["headers"].items() if not _is_redundant(name, value)}
        for name, value in {**content, "headers": headers}.items():
            text = value if isinstance(value, str) else pprint.pformat(value, width=max(40, console.width - 16))
            table.add_row(Text(name.replace("_", " "), "dim"), multiline(text))
        console.print(table)
        console.print()


def shown_content(
    app: App, found: FoundDeadLetter, parameters: Sequence[str], namespace: argparse.Namespace
) -> dict[str, Any]:
    """Return the fields of a message for ``show``. Unless --unmasked is given, one with a secret becomes text."""
    envelope = found.letter.envelope
    content = content_of(envelope)
    headers = dict(envelope.headers)
    if not namespace.unmasked:
        content = masked_content(app, envelope, content, parameters)
        headers = masked_headers(app, headers, parameters)
    properties = dict(envelope.properties)
    return {**content, "content_type": envelope.content_type, "properties": properties, "headers": headers}


def content_of(envelope: Envelope) -> dict[str, Any]:
    """Return the task's arguments and retry count, or the raw body if it cannot be decoded."""
    try:
        message = decode_task(envelope, ("json",))  # JSON only: unpickling would run code from the message
    except MalformedMessage:
        body = envelope.body if isinstance(envelope.body, str) else envelope.body.decode("utf-8", "backslashreplace")
        return {"body": bounded_text(body, MAX_BODY_CHARS)}
    return {"args": list(message.args), "kwargs": dict(message.kwargs), "retries": message.retries}


def _is_redundant(header: str, value: Any) -> bool:
    """Return whether a header can be omitted because it is empty or shown in another row."""
    return value is None or header.startswith("x-greenworker-") or header in _NOT_SHOWN


def _describe(death: DeathRecord) -> str:
    tries = f", after {death.tries} {'attempt' if death.tries == 1 else 'attempts'}" if death.tries else ""
    where = f" by {death.hostname}" if death.hostname else ""
    return f"{death.kind}: {death.reason}\n{_time(death.at)}{where}, from queue {death.queue}{tries}"


def _time(at: str | None) -> str:
    try:
        return format_time(datetime.fromisoformat(at or "").timestamp())
    except (ValueError, OverflowError):  # missing or invalid, so not written by greenworker
        return "at an unknown time"


def _age(at: str | None) -> str:
    try:
        return format_elapsed((datetime.now(UTC) - datetime.fromisoformat(at or "")).total_seconds())
    except (ValueError, TypeError):  # missing or naive, so not written by greenworker
        return "-"


def _distinct_prefix_length(ids: set[str]) -> int:
    """Return the prefix length that keeps the ids distinct."""
    longest = max(map(len, ids))
    return next(
        (size for size in range(SHORT_ID_CHARS, longest) if len({each[:size] for each in ids}) == len(ids)), longest
    )
