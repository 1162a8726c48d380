"""``greenworker dead``: lists and shows the messages in dead-letter queues, sends them again or deletes them."""

from __future__ import annotations

import argparse
import contextlib
import fnmatch
import functools
import itertools
import json
import pprint
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any, TypeVar

from rich.console import Console
from rich.table import Table
from rich.text import Text

from greenworker.app.app import App
from greenworker.app.remote.dead_letters import CHUNK, Found, dead_name, find_letters, send_again
from greenworker.broker.dead_letters import DeadQueue
from greenworker.cli.commands.purge import SHOWN
from greenworker.cli.output import harmless, may_delete
from greenworker.cli.project import client_app
from greenworker.cli.replies import make_console, make_table, span
from greenworker.cli.values import whole_number
from greenworker.errors import EXIT_OK, MalformedMessage, UsageError
from greenworker.protocol.dead_letters import Burial, Buried, has_body
from greenworker.protocol.display import bounded_text
from greenworker.protocol.message import BROKER_HEADERS, Envelope, decode_task
from greenworker.settings.command_line import WORDS, add_arguments
from greenworker.settings.secrets import mask

COMMAND = "dead"
SUMMARY = "List, show, send again or drop dead letters."
EXIT_NONE = 1
LISTED = 100  # letters that ``list`` shows without --limit
MOST = 10_000  # letters that one run handles at most, since they are all in memory
SHORTEST_ID = 4  # characters that an abbreviated id must have
SHORT_ID = 8  # characters of an id in the list, or more if needed to tell the letters apart
LONGEST_BODY = 10_000  # characters that are shown of a body that cannot be decoded
SHORTEST_REASON = 20
GAP = 3  # columns between two of the table
Each = TypeVar("Each")  # a letter, with or without what was read in it
_NOT_SHOWN = BROKER_HEADERS | {"argsrepr", "kwargsrepr"}

_DESCRIPTION = """\
Look after the dead-letter queues (NAME.dead) of [worker] queues (-Q): messages that no task could be made of, that were
not signed, that a task refused, or whose task killed its process again and again.

  list          one line for each: what it was, why it is there, how long, how often it was tried
  show ID...    everything about one: arguments, headers, all its burials
  retry ID...   send back to the queue it came from, as it was
  drop ID...    delete for good; asks first

An ID may be shortened to its first letters. In place of IDs, --task and --reason choose letters, and --all takes all.
A letter leaves its queue only when it is on the other one, so that nothing is lost if the command is stopped."""

_EPILOG = """\
exit codes:
   0  done
   1  there is no such letter, or not for each ID; or you said no
  64  wrong command line
  69  broker unusable
  78  wrong settings

examples:
  greenworker dead list -C shop.ini
  greenworker dead show 3f2a9c1e -C shop.ini
  greenworker dead retry --task 'shop.*' --reason crashed -C shop.ini
  greenworker dead drop --reason malformed --force -C shop.ini
  greenworker dead list --json -C shop.ini | jq -r .id
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.usage = "%(prog)s list|show|retry|drop [OPTIONS] [ID ...]"
    parser.add_argument(WORDS, nargs="*", metavar="ACTION [ID ...]", help="what to do, and with which letters")
    parser.add_argument("--task", metavar="PATTERN", help="letters of tasks with such a name; * stands for any letters")
    parser.add_argument(
        "--reason",
        metavar="TEXT",
        help="letters that are there for this reason: malformed, unsigned, unknown, rejected, crashed, or a part of "
        "the reason's text",
    )
    parser.add_argument("--all", action="store_true", help="all letters (retry, drop)")
    parser.add_argument(
        "--limit", type=whole_number(MOST), metavar="N", help=f"at most so many letters; list: {LISTED}"
    )
    parser.add_argument("--json", action="store_true", help="one JSON object a letter, each on a line (list, show)")
    parser.add_argument("-f", "--force", action="store_true", help="do not ask (drop)")
    add_arguments(parser, shown=("worker.app", *SHOWN))


def run(namespace: argparse.Namespace) -> int:
    """Do what the command line says; returns the exit code. Raises GreenworkerError."""
    action, *ids = namespace.words or [""]
    if action not in ACTIONS:
        raise UsageError(f"expected one of {', '.join(ACTIONS)}, got {action or 'nothing'}; see --help")
    chosen = bool(ids or namespace.task or namespace.reason)
    if action != "list" and not chosen and not namespace.all:
        raise UsageError(
            f"which letters? Give their IDs, --task, --reason or --all, such as: greenworker dead {action} ID"
        )
    short = next((word for word in ids if len(word) < SHORTEST_ID), None)
    if short is not None:
        raise UsageError(f"expected {SHORTEST_ID} letters or more of an ID, got {short!r}")
    app = client_app(COMMAND, namespace)
    limit = namespace.limit or (LISTED if action == "list" else MOST)
    with contextlib.ExitStack() as leaving:
        letters = matching(find_letters(app, app.settings.worker.taken_queues, leaving), ids, namespace)
        found = sorted(itertools.islice(letters, min(limit, MOST)), key=lambda each: each.buried.burial.at or "")
        is_all = next(letters, None) is None
        if action in LOOKS:
            leaving.close()  # before all is printed, since on RabbitMQ nobody else sees the letters meanwhile
        found = _meant(ids, found)
        if not found:
            names = ", ".join(dead_name(name) for name in app.settings.worker.taken_queues)
            print(f"No {'such ' if chosen else ''}dead letters in {names}.", file=sys.stderr)
            return EXIT_NONE
        code = ACTIONS[action](app, found, namespace)
        missing = [word for word in ids if not any(each.buried.id.startswith(word) for each in found)]
        if not is_all:
            print(f"There are more than these {len(found)}; see --limit.", file=sys.stderr)
        elif missing:
            print(f"No such dead letter: {', '.join(missing)}", file=sys.stderr)
            return EXIT_NONE
        return code


# --- finding


def matching(letters: Iterator[Found], ids: Sequence[str], namespace: argparse.Namespace) -> Iterator[Found]:
    """Those that were asked for. Once there is one for each ID, and the IDs are whole, no more are read."""
    missing = set(ids)
    for each in letters:
        if _matches(each.buried, ids, namespace.task, namespace.reason):
            yield each
            missing.discard(each.buried.id)
            if ids and not missing:
                return


def _matches(buried: Buried, ids: Sequence[str], task: str | None, reason: str | None) -> bool:
    if ids and not buried.id.startswith(tuple(ids)):
        return False
    if task is not None and not fnmatch.fnmatchcase(buried.task or "", task):
        return False
    burial = buried.burial
    return reason is None or reason == burial.kind or reason.lower() in burial.reason.lower()


def _meant(ids: Sequence[str], found: Sequence[Found]) -> list[Found]:
    """Those of ``found`` that ``ids`` stand for: a whole ID means no other that begins with it.

    Raises UsageError if an abbreviated ID could be one of several.
    """
    there = {each.buried.id for each in found}
    short = [word for word in ids if word not in there]
    for word in short:
        meant = sorted(each for each in there if each.startswith(word))
        if len(meant) > 1:
            raise UsageError(f"{word!r} is the beginning of {len(meant)} IDs, such as {meant[0]} and {meant[1]}")
    return [each for each in found if not ids or each.buried.id in ids or each.buried.id.startswith(tuple(short))]


# --- actions


def _list(app: App, found: Sequence[Found], namespace: argparse.Namespace) -> int:
    if namespace.json:
        print_json([each.buried for each in found])
    else:
        show_list(make_console(), [each.buried for each in found])
    return EXIT_OK


def _show(app: App, found: Sequence[Found], namespace: argparse.Namespace) -> int:
    letters = [(each.buried, each.letter.envelope) for each in found]
    if namespace.json:
        print_json([buried for buried, _ in letters], [envelope for _, envelope in letters])
    else:
        show_whole(make_console(), letters)
    return EXIT_OK


def _retry(app: App, found: Sequence[Found], namespace: argparse.Namespace) -> int:
    cut = [each.buried.id for each in found if not has_body(each.letter.envelope)]
    if cut:
        print(f"Not sent again, since their bodies were too large to be kept: {', '.join(cut)}", file=sys.stderr)
        found = [each for each in found if each.buried.id not in cut]

    return _done("sent again", _by_queue(found), functools.partial(send_again, app))


def _drop(app: App, found: Sequence[Found], namespace: argparse.Namespace) -> int:
    letters = "1 dead letter" if len(found) == 1 else f"{len(found)} dead letters"
    groups = {queue: [each.letter for each in group] for queue, group in _by_queue(found).items()}
    if not namespace.force:
        for queue in groups:
            queue.put_back()  # a person may think about it for long
        if not may_delete(f"{letters} on {mask(app.settings.broker.url)}"):
            return EXIT_NONE
        groups = {queue: list(queue.find_again(group)) for queue, group in groups.items()}
    return _done("deleted", groups, lambda queue, group: queue.drop(group))


def _by_queue(found: Sequence[Found]) -> dict[DeadQueue, list[Found]]:
    groups: dict[DeadQueue, list[Found]] = {}
    for each in found:
        groups.setdefault(each.queue, []).append(each)
    return groups


def _done(what: str, groups: Mapping[DeadQueue, list[Each]], do: Callable[[DeadQueue, list[Each]], int]) -> int:
    """Call ``do`` with the letters of each queue, in chunks, and print how many were ``what`` ("deleted")."""
    count = 0
    try:
        for queue, letters in groups.items():
            for start in range(0, len(letters), CHUNK):
                count += do(queue, letters[start : start + CHUNK])
    finally:
        print(f"{count} {'letter' if count == 1 else 'letters'} {what}")
    return EXIT_OK if count else EXIT_NONE


ACTIONS = {"list": _list, "show": _show, "retry": _retry, "drop": _drop}
LOOKS = {"list", "show"}  # those that change nothing


# --- printing ---------------------------------------------------------------------------------------------------------


def print_json(letters: Sequence[Buried], envelopes: Sequence[Envelope] = ()) -> None:
    """Print a JSON object for each letter, on a line of its own. With ``envelopes``, also the messages themselves."""
    for index, buried in enumerate(letters):
        burial, *before = [asdict(each) for each in buried.burials]
        told = {"id": buried.id, "task": buried.task, **burial, "history": before}
        if envelopes:
            envelope = envelopes[index]
            told |= {"headers": envelope.headers, "properties": envelope.properties, **_content(envelope)}
        print(json.dumps(told, default=str))


def show_list(console: Console, letters: Sequence[Buried]) -> None:
    """Print a table with a line for each letter. The reason is cut off to fit the terminal."""
    size = _shortest({buried.id for buried in letters})
    several = len({buried.burial.queue for buried in letters}) > 1
    table = make_table("ID", "Task", *(["Queue"] if several else []), "Age", "Tries", "Why")
    rows = [_cells(buried, size, several, console.width // 3) for buried in letters]
    names = [str(column.header) for column in table.columns]
    widths = [max(map(len, column)) for column in zip(names, *rows, strict=True)]
    room = max(SHORTEST_REASON, console.width - sum(widths[:-1]) - GAP * (len(widths) - 1))
    for *cells, reason in rows:
        table.add_row(*map(Text, cells), Text(bounded_text(reason, room)))
    console.print(table)


def _cells(buried: Buried, size: int, queue: bool, longest_name: int) -> list[str]:
    burial = buried.burial
    cells = [buried.id[:size], buried.task or "-", *([burial.queue] if queue else []), _age(burial.at)]
    cells = [bounded_text(cell, longest_name) for cell in [*cells, str(burial.tries or "-")]]
    return [_plain(cell, breaks=False) for cell in [*cells, f"{burial.kind}: {burial.reason}"]]


def show_whole(console: Console, letters: Sequence[tuple[Buried, Envelope]]) -> None:
    """Print everything about each letter, one below the other."""
    for buried, envelope in letters:
        console.print(Text(_plain(f"{buried.task or 'no task'}  {buried.id}"), "bold"))
        table = Table(box=None, pad_edge=False, show_header=False)
        table.add_column(style="dim", no_wrap=True)
        table.add_column(overflow="fold")
        for number, burial in enumerate(buried.burials):
            table.add_row("before that" if number else "why", Text(_plain(_story(burial))))
        headers = {name: value for name, value in envelope.headers.items() if not _is_superfluous(name, value)}
        rows = {**_content(envelope), "content type": envelope.content_type, "properties": dict(envelope.properties)}
        for name, value in {**rows, "headers": headers}.items():
            text = value if isinstance(value, str) else pprint.pformat(value, width=max(40, console.width - 16))
            table.add_row(name, Text(_plain(text)))
        console.print(table)
        console.print()


def _content(envelope: Envelope) -> dict[str, Any]:
    """The task's arguments and retries, or the body if it cannot be decoded."""
    try:
        message = decode_task(envelope, ("json",))  # only JSON: decoding pickle would run code from the letter
    except MalformedMessage:
        body = envelope.body if isinstance(envelope.body, str) else envelope.body.decode("utf-8", "backslashreplace")
        return {"body": bounded_text(body, LONGEST_BODY)}
    return {"args": list(message.args), "kwargs": dict(message.kwargs), "retries": message.retries}


def _is_superfluous(header: str, value: Any) -> bool:
    """Whether a header need not be shown, because it is empty or its content is shown in other rows."""
    return value is None or header.startswith("x-greenworker-") or header in _NOT_SHOWN


def _story(burial: Burial) -> str:
    tries = f", after {burial.tries} {'try' if burial.tries == 1 else 'tries'}" if burial.tries else ""
    where = f" by {burial.hostname}" if burial.hostname else ""
    return (
        f"{burial.kind}: {burial.reason}\n{burial.at or 'at an unknown time'}{where}, from queue {burial.queue}{tries}"
    )


def _age(at: str | None) -> str:
    try:
        return span((datetime.now(UTC) - datetime.fromisoformat(at or "")).total_seconds())
    except (ValueError, TypeError):  # no time, or one without a time zone, so not written by greenworker
        return "-"


def _shortest(ids: set[str]) -> int:
    """How many of their first characters are enough to tell the ids apart."""
    longest = max(map(len, ids))
    return next((size for size in range(SHORT_ID, longest) if len({each[:size] for each in ids}) == len(ids)), longest)


def _plain(text: str, *, breaks: bool = True) -> str:
    """``text`` without control characters. Without ``breaks``, on one line."""
    shown: str = harmless(text)
    return shown if breaks else shown.replace("\n", "\\n")
