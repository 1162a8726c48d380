"""The code that ``greenworker inspect`` and ``control`` share: sends a command to nodes and prints their answers."""

from __future__ import annotations

import argparse
import difflib
import json
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from greenworker.app.remote.broadcast import by_node
from greenworker.app.remote.commands import DEFAULT_TIMEOUT, Group, NodeCommand
from greenworker.app.remote.control import Control, revoked_by
from greenworker.base import units
from greenworker.cli.main import COMMANDS
from greenworker.cli.output import tell, warn
from greenworker.cli.project import SHOWN, client_app
from greenworker.cli.replies import error_of, is_unknown, make_console, show_answers
from greenworker.cli.values import duration, json_or_text
from greenworker.control.command_table import CURRENT
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, EXIT_UNAVAILABLE, UsageError
from greenworker.settings.command_line import WORDS, add_arguments

EXIT_CODES = """\
exit codes:
   0  every node that was asked answered, and none with an error; one that does
      not know the command (Celery's lack some) counts only where -d names it
  64  wrong command line
  69  no node answered that knows the command, or not all that -d names; or the
      broker is unusable
  70  a node answered with an error
  74  the output could not be written
  78  wrong settings
"""

OWN_FLAG = "--custom"
_HELP_COLUMN = 24
_HELP_WIDTH = 78


def add_reach(parser: argparse.ArgumentParser) -> None:
    """Add the flags that say which nodes are asked, for how long, and how answers are printed."""
    parser.add_argument(
        "-d", "--destination", metavar="NODE,...", type=_nodes, help="ask these nodes alone, and wait for no others"
    )
    parser.add_argument(
        "--timeout",
        metavar="TIME",
        type=duration,
        help=f"how long to wait for answers (default: {units.format_duration(DEFAULT_TIMEOUT)})",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object: node name to answer")


def configure(parser: argparse.ArgumentParser, group: Group, description: str, examples: str) -> None:
    """Add the arguments and the help of ``greenworker inspect`` or ``control``."""
    parser.description = description
    parser.epilog = "\n".join([command_list(group), EXIT_CODES + examples])
    parser.usage = "%(prog)s [OPTIONS] COMMAND [ARG ...]"
    parser.add_argument(WORDS, metavar="COMMAND [ARG ...]", nargs="*", help="see the list below")
    add_reach(parser)
    parser.add_argument(
        OWN_FLAG,
        action="store_true",
        help="COMMAND is one that your nodes have of their own; its arguments are NAME=VALUE, each value JSON or text",
    )
    add_arguments(parser, shown=SHOWN)


def command_list(group: Group) -> str:
    """The group's commands for ``--help``, each with its arguments and what it does."""
    lines = [f"{group} commands, with their arguments in order or as NAME=VALUE:"]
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
    """Send the command and print the answers; returns the exit code. Raises GreenworkerError."""
    if not namespace.words:
        raise UsageError(f"expected a command, such as: greenworker {group} {_example(group)}; see --help")
    name, *words = namespace.words
    if namespace.custom:
        command, arguments = NodeCommand(name, group, _on_the_node), own_arguments(words)
    else:
        command = find_command(group, name)
        arguments = arguments_of(command, words)
    app = client_app(group, namespace)
    timeout = command.timeout if namespace.timeout is None else namespace.timeout
    with app.control.connected() as control:
        nodes = namespace.destination
        if nodes is None and command.timeout > DEFAULT_TIMEOUT:
            # Find out first which nodes there are, which is quick. Otherwise we would have to wait for the whole
            # timeout, in case there are more nodes than have answered.
            told_within = DEFAULT_TIMEOUT if namespace.timeout is None else timeout
            nodes = list(by_node(control.ping(timeout=told_within)))
            timeout = timeout if nodes else told_within
        answers = {} if nodes == [] else _ask(control, command, arguments, nodes, timeout)
    if namespace.json:
        print_json(answers)
    elif answers:
        show_answers(make_console(), name, answers)
    code = exit_code(group, name, answers, namespace.destination, timeout)
    if not (answers or namespace.destination) and revoked_by(name, arguments) is not None:
        warn(group, "the broker keeps it all the same: greenworker's nodes that start later do not run these tasks")
    return code


def _ask(
    control: Control, command: NodeCommand, arguments: Mapping[str, Any], nodes: Sequence[str] | None, timeout: float
) -> dict[str, Any]:
    """The answers by node. For a command that nodes do not answer: the nodes that answered a ping and were sent it."""
    if command.answered:
        return by_node(control.broadcast(command.name, arguments, nodes, reply=True, timeout=timeout) or [])
    there = by_node(control.ping(nodes, timeout))
    if there:
        control.broadcast(command.name, arguments, list(there))
    return {node: {"ok": "told"} for node in there}


def exit_code(command: str, asked: str, answers: Mapping[str, Any], nodes: Sequence[str] | None, timeout: float) -> int:
    """The exit code of ``greenworker COMMAND``. Also prints which nodes did not answer, on standard error."""
    missing = [node for node in nodes or () if node not in answers]
    if missing or not answers:
        who = ", ".join(missing) or "any node"
        tell(
            f"greenworker {command}: no answer from {who} within {units.format_duration(timeout)}: "
            "are workers running, on this broker, and not too busy to answer (--timeout)?"
        )
    unable = [node for node, answer in answers.items() if is_unknown(asked, answer)]
    if unable:
        tell(f"greenworker {command}: there is no command {asked!r} on {', '.join(unable)}; Celery's nodes lack some")
    if any(error_of(answer) for node, answer in answers.items() if node not in unable):
        return EXIT_SOFTWARE
    return EXIT_UNAVAILABLE if missing or len(unable) == len(answers) or (nodes and unable) else EXIT_OK


def print_json(answers: Mapping[str, Any]) -> None:
    """Print the answers as one JSON object, on one line."""
    print(json.dumps(answers, ensure_ascii=False, sort_keys=True, default=str))


def _example(group: Group) -> str:
    return "active" if group == "inspect" else "rate_limit shop.fetch 10/s"


def _nodes(text: str) -> list[str]:
    nodes = [name for name in text.split(",") if name]
    if not nodes or any("@" not in name for name in nodes):
        raise argparse.ArgumentTypeError(
            f"expected names of nodes separated by commas, such as worker@host, got {text!r}"
        )
    return nodes


def _on_the_node(node: Any) -> None:
    """Stands for the function of a command that only some nodes have."""


# --- words ------------------------------------------------------------------------------------------------------------


def find_command(group: Group, name: str) -> NodeCommand:
    """The command ``name`` of ``group``. Raises UsageError, whose text suggests what may have been meant."""
    command = CURRENT.get(name)
    if command is not None and command.group == group:
        return command
    if command is not None:
        raise UsageError(f"{name!r} is a command of: greenworker {command.group} {command.usage}")
    if name in COMMANDS:
        raise UsageError(f"{name!r} is no command of nodes, but one of its own: greenworker {name} --help")
    names = [command.name for command in CURRENT.values() if command.group == group and not command.internal]
    near = difflib.get_close_matches(name, names, 1)
    hint = f"did you mean {near[0]!r}?" if near else f"the commands are: {', '.join(names)}."
    raise UsageError(
        f"there is no command {name!r}; {hint} A command that your nodes have of their own is called with {OWN_FLAG}"
    )


def arguments_of(command: NodeCommand, words: Sequence[str]) -> dict[str, Any]:
    """The arguments to send, by name. Each word is NAME=VALUE, or the next argument in order. Raises UsageError."""
    single = {name: argument for name, argument in command.arguments.items() if not argument.gather}
    values: dict[str, Any] = {}
    left: list[str] = []
    for word in words:
        name, equals, text = word.partition("=")
        if not equals or name not in single:
            left.append(word)
        elif name in values:
            raise _wrong(command, f"{name} is given twice")
        else:
            values[name] = _value(command, name, text)
    for name, argument in command.arguments.items():
        if name in values:
            continue
        taken = left if argument.gather else left[:1]
        left = left[len(taken) :]
        if taken:
            found = [_value(command, name, text) for text in taken]
            values[name] = argument.gather(found) if argument.gather else found[0]
        elif argument.required:
            raise _wrong(command, f"expected {argument.kind.metavar}: {argument.help}")
        elif argument.default is not None:
            values[name] = argument.default
    if left:
        raise _wrong(command, f"there is no argument for {' '.join(left)!r}")
    return values


def own_arguments(words: Sequence[str]) -> dict[str, Any]:
    """The arguments of a user's own command, by name. Words are NAME=VALUE, with JSON or text. Raises UsageError."""
    pairs = [word.partition("=") for word in words]
    for word, (name, equals, _) in zip(words, pairs, strict=True):
        if not equals or not name.isidentifier():
            raise UsageError(f"expected NAME=VALUE for an argument of a command of your own, got {word!r}")
    return {name: json_or_text(text) for name, _, text in pairs}


def _value(command: NodeCommand, name: str, text: str) -> Any:
    try:
        return command.arguments[name].kind.parse(text)
    except ValueError as exc:
        raise _wrong(command, f"{name}: expected {exc}, got {text!r}") from None


def _wrong(command: NodeCommand, what: str) -> UsageError:
    return UsageError(f"{what}\nusage: greenworker {command.group} {command.usage}")
