"""Shared code of ``greenworker inspect`` and ``control``: sends a command to nodes and prints their replies."""

from __future__ import annotations

import argparse
import difflib
import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from greenworker.app.app import App
from greenworker.app.remote.broadcast import by_node
from greenworker.app.remote.commands import DEFAULT_TIMEOUT, Group, NodeCommand
from greenworker.app.remote.control import Control, revoked_by
from greenworker.app.services import driver_for, publisher_options
from greenworker.base import units
from greenworker.cli.aftermath import report_stopping
from greenworker.cli.main import COMMANDS
from greenworker.cli.output import one_line, print_stderr, warn
from greenworker.cli.project import SHOWN, client_app
from greenworker.cli.replies import error_of, is_unknown, mask_tasks, show_replies
from greenworker.cli.terminal import Console
from greenworker.cli.values import duration, json_or_text
from greenworker.control.command_table import CURRENT
from greenworker.control.inspect_commands import MAX_HISTORY
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, EXIT_UNAVAILABLE, UsageError
from greenworker.protocol.control_state import describe_unconsumed, lacks_queue, to_persisted
from greenworker.settings.command_line import WORDS, add_arguments
from greenworker.settings.secrets import mask

EXIT_CODES = """\
exit codes:
   0  every node replied without an error; a node that lacks the command (as
      Celery nodes may) only counts as a failure if -d names it
  64  usage error
  69  no node that supports the command replied, a node named with -d did not
      reply, or the broker is unavailable
  70  a node replied with an error
  74  the output could not be written
  78  invalid settings
"""

EXIT_STILL_RUNNING = 1
CUSTOM_FLAG = "--custom"
STOPPING_COMMANDS = ("revoke", "revoke_by_stamped_headers", "terminate", "terminate_task")
_HELP_COLUMN = 24
_HELP_WIDTH = 78


def add_destination_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that select the nodes, the timeout and the output format."""
    parser.add_argument(
        "-d", "--destination", metavar="NODE,...", type=_nodes, help="send only to these nodes, and wait only for them"
    )
    parser.add_argument(
        "-t",
        "--timeout",
        metavar="TIME",
        type=duration,
        help=f"how long to wait for replies (default: {units.format_duration(DEFAULT_TIMEOUT)})",
    )
    parser.add_argument(
        "-j", "--json", action="store_true", help="print one JSON object that maps node names to replies"
    )


def configure(parser: argparse.ArgumentParser, group: Group, description: str, examples: str) -> None:
    """Add the arguments and the help of ``greenworker inspect`` or ``control``."""
    parser.description = description
    exit_codes = EXIT_CODES
    if group == "control":
        exit_codes = exit_codes.replace(
            "  64  ", "   1  a terminated task is still running after a few seconds\n  64  "
        )
    parser.epilog = "\n".join([command_list(group), exit_codes + examples])
    parser.usage = "%(prog)s [OPTIONS] COMMAND [ARG ...]"
    parser.add_argument(WORDS, metavar="COMMAND [ARG ...]", nargs="*", help="see the list below")
    add_destination_flags(parser)
    parser.add_argument(
        CUSTOM_FLAG,
        action="store_true",
        help="COMMAND is a custom command of your nodes; pass its arguments as NAME=VALUE, with JSON or text values",
    )
    add_arguments(parser, shown=SHOWN)


def command_list(group: Group) -> str:
    """Return the group's commands for ``--help``, each with its arguments and description."""
    lines = [f"{group} commands (pass arguments by position or as NAME=VALUE):"]
    for command in CURRENT.values():
        if command.group == group and not command.internal:
            lines += _help_lines(command)
    return "\n".join(lines) + "\n"


def _help_lines(command: NodeCommand) -> Iterator[str]:
    head = f"  {command.usage}"
    texts = textwrap.wrap(command.help, _HELP_WIDTH - _HELP_COLUMN)
    if len(head) < _HELP_COLUMN - 1:
        yield f"{head:<{_HELP_COLUMN}}{texts.pop(0)}"
    else:
        yield head
    yield from (" " * _HELP_COLUMN + text for text in texts)


def run(namespace: argparse.Namespace, group: Group) -> int:
    """Send the command, print the replies and return the exit code."""
    if not namespace.words:
        raise UsageError(f"expected a command, such as: greenworker {group} {_example(group)}; see --help")
    name, *words = namespace.words
    if namespace.custom:
        command, arguments = NodeCommand(name, group, _custom_placeholder), parse_custom_arguments(words)
    else:
        command = find_command(group, name)
        arguments = parse_command_arguments(command, words)
    app = client_app(group, namespace)
    timeout = command.timeout if namespace.timeout is None else namespace.timeout
    with app.control.connected() as control:
        nodes = namespace.destination
        if nodes is None and command.timeout > DEFAULT_TIMEOUT:
            # Discover the nodes with a quick ping first. Otherwise we would have to wait out the whole timeout in case
            # more nodes reply.
            ping_timeout = DEFAULT_TIMEOUT if namespace.timeout is None else timeout
            nodes = list(by_node(control.ping(timeout=ping_timeout)))
            timeout = timeout if nodes else ping_timeout
        replies = {} if nodes == [] else _send(control, command, arguments, nodes, timeout)
    for reply in replies.values():
        mask_tasks(app, reply)
    # A pause for all nodes is stored, so it has not failed on a node that has other queues.
    is_queue_command = name in {"pause", "resume"} and not (namespace.destination or namespace.custom)
    unconcerned = [node for node, reply in replies.items() if is_queue_command and lacks_queue(reply)]
    outcomes = replies | {node: {"ok": error_of(replies[node])} for node in unconcerned}
    if namespace.json:
        print_json(replies)
    elif replies:
        show_replies(Console(), name, outcomes if command.answered else dict.fromkeys(replies, "sent"))
    _say_what_is_not_listed(app, namespace, group, arguments, replies)
    code = exit_code(group, name, outcomes, namespace.destination, timeout, broker=mask(app.settings.broker.url))
    if unconcerned and all(map(error_of, replies.values())):
        warn(group, one_line(describe_unconsumed(name, arguments["queue"])))
    if not namespace.destination:
        _say_what_is_stored(group, name, arguments, has_replies=bool(replies), has_failed=code != EXIT_OK)
    if replies and name in STOPPING_COMMANDS and not namespace.custom:
        has_stopped = report_stopping(app.control, name, arguments, replies, timeout)
        if not has_stopped and code == EXIT_OK:
            return EXIT_STILL_RUNNING
    return code


def _say_what_is_not_listed(
    app: App, namespace: argparse.Namespace, group: Group, arguments: Mapping[str, Any], replies: Mapping[str, Any]
) -> None:
    name = namespace.words[0]
    if name == "scheduled" and not namespace.json:
        with closing(driver_for(app.settings).purger(publisher_options(app.settings))) as purger:
            if delayed := purger.count_delayed():
                print(f"{delayed} delayed task(s) wait on the broker, in all queues together")
    if name in {"task_history", "task_failures"} and not namespace.custom and arguments.get("n", 0) > MAX_HISTORY:
        full = [node for node, reply in replies.items() if isinstance(reply, list) and len(reply) == MAX_HISTORY]
        if full:
            names = one_line(", ".join(full))
            warn(group, f"{names} returned only the latest {MAX_HISTORY}, which is the most a node returns")


def _say_what_is_stored(
    group: Group, name: str, arguments: Mapping[str, Any], *, has_replies: bool, has_failed: bool
) -> None:
    if not has_replies and revoked_by(name, arguments) is not None:
        warn(
            group, "the revocation is stored on the broker anyway: greenworker nodes that start later skip these tasks"
        )
    elif has_failed and to_persisted(name, arguments) is not None:
        warn(group, f"{name} is stored on the broker anyway, also for workers that start later, until you undo it")


def _send(
    control: Control, command: NodeCommand, arguments: Mapping[str, Any], nodes: Sequence[str] | None, timeout: float
) -> dict[str, Any]:
    """Return the replies by node. If the command has no reply, return a placeholder for each node it was sent to."""
    if command.answered:
        return by_node(control.broadcast(command.name, arguments, nodes, reply=True, timeout=timeout) or [])
    alive = by_node(control.ping(nodes, timeout))
    if alive:
        control.broadcast(command.name, arguments, list(alive))
    return {node: {"ok": "told"} for node in alive}


def exit_code(
    command: str, sent: str, replies: Mapping[str, Any], nodes: Sequence[str] | None, timeout: float, *, broker: str
) -> int:
    """Return the exit code for the replies to the remote command ``sent``, and report missing replies on stderr."""
    missing = [node for node in nodes or () if node not in replies]
    if missing or not replies:
        who = ", ".join(missing) or "any node"
        print_stderr(
            f"greenworker {command}: no reply from {who} within {units.format_duration(timeout)}. "
            f"Check that workers are running on {broker}, or raise --timeout if they are busy. "
            "If the project has its own control_exchange, serializer or transport options, the command needs -A, "
            "and no setting that overrides them."
        )
    unsupported = [node for node, reply in replies.items() if is_unknown(sent, reply)]
    if unsupported:
        nodes_text = one_line(", ".join(unsupported))
        print_stderr(
            f"greenworker {command}: {sent!r} is not supported by {nodes_text}; Celery nodes lack some commands"
        )
    if any(error_of(reply) for node, reply in replies.items() if node not in unsupported):
        return EXIT_SOFTWARE
    return EXIT_UNAVAILABLE if missing or len(unsupported) == len(replies) or (nodes and unsupported) else EXIT_OK


def print_json(replies: Mapping[str, Any]) -> None:
    """Print the replies as one JSON object on one line."""
    print(json.dumps(replies, ensure_ascii=False, sort_keys=True, default=str))


def _example(group: Group) -> str:
    return "active" if group == "inspect" else "rate_limit shop.fetch 10/s"


def _nodes(text: str) -> list[str]:
    nodes = [name for name in text.split(",") if name]
    if not nodes or any("@" not in name for name in nodes):
        raise argparse.ArgumentTypeError(f"expected node names separated by commas, such as worker@host, got {text!r}")
    return nodes


def _custom_placeholder(node: Any) -> None:
    """Stand in for the function of a custom command, which exists only on the nodes."""


# --- argument parsing -------------------------------------------------------------------------------------------------


def find_command(group: Group, name: str) -> NodeCommand:
    """Return the command ``name`` of ``group``, or raise UsageError with a suggestion."""
    command = CURRENT.get(name)
    if command is not None and command.group == group:
        return command
    if command is not None:
        raise UsageError(f"{name!r} belongs to another group; use: greenworker {command.group} {command.usage}")
    if name in COMMANDS:
        raise UsageError(f"{name!r} is a top-level command, not a remote one; see: greenworker {name} --help")
    names = [command.name for command in CURRENT.values() if command.group == group and not command.internal]
    matches = difflib.get_close_matches(name, names, 1)
    hint = f"did you mean {matches[0]!r}?" if matches else f"the commands are: {', '.join(names)}."
    raise UsageError(f"unknown command {name!r}; {hint} To call a custom command of your nodes, add {CUSTOM_FLAG}")


def parse_command_arguments(command: NodeCommand, words: Sequence[str]) -> dict[str, Any]:
    """Return the arguments to send, by name. Each word is NAME=VALUE or the next positional argument.

    Raise UsageError if they do not match the command.
    """
    single = {name: argument for name, argument in command.arguments.items() if not argument.gather}
    values: dict[str, Any] = {}
    remaining: list[str] = []
    for word in words:
        name, equals, text = word.partition("=")
        if not equals or name not in single:
            remaining.append(word)
        elif name in values:
            raise _usage_error(command, f"{name} is given twice")
        else:
            values[name] = _value(command, name, text)
    for name, argument in command.arguments.items():
        if name in values:
            continue
        taken = remaining if argument.gather else remaining[:1]
        remaining = remaining[len(taken) :]
        if taken:
            found = [_value(command, name, text) for text in taken]
            values[name] = argument.gather(found) if argument.gather else found[0]
        elif argument.required:
            raise _usage_error(command, f"expected {argument.kind.metavar}: {argument.help}")
        elif argument.default is not None:
            values[name] = argument.default
    if remaining:
        raise _usage_error(command, f"unexpected argument {' '.join(remaining)!r}")
    return values


def parse_custom_arguments(words: Sequence[str]) -> dict[str, Any]:
    """Return a custom command's arguments from NAME=VALUE words with JSON or text values, or raise UsageError."""
    pairs = [word.partition("=") for word in words]
    for word, (name, equals, _) in zip(words, pairs, strict=True):
        if not equals or not name.isidentifier():
            raise UsageError(f"expected NAME=VALUE as an argument of a custom command, got {word!r}")
    return {name: json_or_text(text) for name, _, text in pairs}


def _value(command: NodeCommand, name: str, text: str) -> Any:
    try:
        return command.arguments[name].kind.parse(text)
    except ValueError as exc:
        raise _usage_error(command, f"{name}: expected {exc}, got {text!r}") from None


def _usage_error(command: NodeCommand, problem: str) -> UsageError:
    return UsageError(f"{problem}\nusage: greenworker {command.group} {command.usage}")
