"""Remote-control commands: functions on the node, from whose signatures and docstrings the clients are derived.

A function takes the node (``greenworker.control.node.Node``) and the command's arguments, and returns a
JSON-serializable reply. Arguments are validated against its signature before the call; ``**others`` accepts any.

The built-in commands are the functions in ``control/inspect_commands`` and ``control/control_commands``, where the CLI
reads them. A program that only sends commands must not import those modules, since they load most of a worker. So
scripts/generate derives the methods of ``app.control`` from them, in ``app/remote/generated``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, get_args, get_origin

from greenworker.base import patterns
from greenworker.base.introspection import signature_of
from greenworker.base.records import record
from greenworker.errors import AppError, GreenworkerError
from greenworker.protocol.display import bounded_repr
from greenworker.settings.kinds import MAX_SLOTS, Boolean, Duration, Integer, Text, ValueKind
from greenworker.settings.named import TASK_RATES

type Group = Literal["inspect", "control"]
type Function = Callable[..., Any]

DEFAULT_TIMEOUT = 1.0  # seconds that a client waits for replies
TERMINATE_SIGNAL = "SIGTERM"  # what Celery's clients send
# The built-in commands that Celery has too. An app's own command may take the name of any other.
CELERY_COMMANDS = frozenset(
    {"active", "active_queues", "add_consumer", "autoscale", "cancel_consumer", "clock", "conf", "disable_events"}
    | {"election", "enable_events", "heartbeat", "hello", "memdump", "memsample", "objgraph", "ping", "pool_grow"}
    | {"pool_restart", "pool_shrink", "query_task", "rate_limit", "registered", "report", "reserved", "revoke"}
    | {"revoke_by_stamped_headers", "revoked", "scheduled", "shutdown", "stats", "terminate", "time_limit"}
)
NO_COMMAND = "this node has no command {!r}"  # the reply to an unknown command


@record
class Argument:
    """How the CLI parses one argument of a command.

    It is declared in the function's signature: ``n: Annotated[int, Argument(COUNT, "how many")] = 1``. Arguments
    without one can be sent only by other clients, such as Celery's.

    If the argument is omitted, ``default`` is sent, or nothing if that is None. ``required`` marks an argument that is
    optional on the node but required on the command line. An argument with ``gather`` takes all remaining words, and
    ``gather`` combines their values into one.
    """

    kind: ValueKind[Any]
    help: str
    required: bool = False
    default: Any = None
    gather: Callable[[Sequence[Any]], Any] | None = None

    def usage(self, name: str) -> str:
        """Return this argument's part of the usage line: ``TASK``, ``ID ...`` or ``[soft=DURATION]``."""
        text = f"{self.kind.metavar} ..." if self.gather else self.kind.metavar
        if self.required:
            return text
        return f"[{text}]" if self.gather else f"[{name}={text}]"


def stamps(pairs: Sequence[str]) -> dict[str, list[str]]:
    """Convert ``["tenant=a", "tenant=b"]`` to the mapping that ``revoke_by_stamped_headers`` takes."""
    headers: dict[str, list[str]] = {}
    for name, _, value in (pair.partition("=") for pair in pairs):
        headers.setdefault(name, []).append(value)
    return headers


# The value types of command-line arguments.
ID = Text("ID", "a task id without spaces", r"[^\s,]{1,255}")
TASK = Text("TASK", "the name of a task, such as shop.tasks.add", patterns.NAME)
PATTERN = Text("PATTERN", "a task name, in which * matches any text", patterns.NAME)
QUEUE = Text("QUEUE", "a queue name without spaces", r"\S{1,255}")
RATE = Text(
    "RATE",
    'a rate such as 100/s, 10/m or 1/h, a quoted list such as "500/m, 10000/d", or 0 for no limit',
    rf"[0-9]{{1,9}}(\.[0-9]{{1,9}})?|{TASK_RATES}",
)
SIGNAL = Text("SIGNAL", "the name of a signal, such as TERM or KILL", r"[A-Z0-9]{2,12}")
STAMP = Text("HEADER=VALUE", "HEADER=VALUE, such as tenant=acme", r"[^=\s]+=.+")
NAME = Text("NAME", "a name without spaces", r"\S{1,255}")
OPTION = Text("OPTION", "a task's option, such as rate_limit", r"\S{1,255}")
COUNT = Integer(1, MAX_SLOTS)
MIN_COUNT = Integer(0, MAX_SLOTS)
MAX_COUNT = Integer(1, MAX_SLOTS, "MAX")
YES_NO = Boolean()
DURATION = Duration()

# Annotation -> the JSON value types that it accepts. Other annotations (Any, a class) are not checked.
_JSON_TYPES: Mapping[str, tuple[type, ...]] = {
    "str": (str,),
    "int": (int,),
    "float": (int, float),
    "bool": (bool,),
    "list[str]": (list,),
    "dict[str, Any]": (dict,),
}


class ArgumentsError(GreenworkerError):
    """A command was sent with invalid arguments. The message lists the expected ones."""


@record
class NodeCommand:
    """A command and the function that implements it. ``inspect`` commands read state, ``control`` commands change it.

    ``timeout`` is the number of seconds that nodes may need to reply. ``internal`` commands are sent between nodes.
    ``answered`` is False if Celery's nodes do not reply.
    """

    name: str
    group: Group
    function: Function
    timeout: float = DEFAULT_TIMEOUT
    internal: bool = False
    answered: bool = True

    @property
    def paragraphs(self) -> list[str]:
        """The paragraphs of the function's docstring. Raises ValueError if it has none."""
        text = inspect.getdoc(self.function)
        if not text:
            raise ValueError(f"{self.function.__module__}.{self.name}: expected a docstring, which becomes its help")
        return text.split("\n\n")

    @property
    def help(self) -> str:
        """The first paragraph, on one line."""
        return " ".join(self.paragraphs[0].split())

    @property
    def parameters(self) -> dict[str, tuple[inspect.Parameter, Argument]]:
        """The arguments that greenworker's clients send, in order. Raises ValueError for unreadable annotations."""
        found: dict[str, tuple[inspect.Parameter, Argument]] = {}
        for each in list(signature_of(self.function).parameters.values())[1:]:
            if isinstance(each.annotation, str) or "Annotated[" in type_text(each.annotation):
                raise ValueError(
                    f"{self.function.__module__}.{self.name}: {each.name}: expected Annotated[TYPE, Argument(...)] "
                    f"with nothing around it, and no annotations import from __future__; got {each.annotation}"
                )
            for metadata in get_args(each.annotation)[1:]:
                if isinstance(metadata, Argument):
                    required = metadata.required or each.default is each.empty
                    found[each.name] = each, replace(metadata, required=required)
        return found

    @property
    def arguments(self) -> dict[str, Argument]:
        """The command-line arguments, by name."""
        return {name: argument for name, (_, argument) in self.parameters.items()}

    @property
    def usage(self) -> str:
        """The usage line: the name and the arguments."""
        return " ".join([self.name, *(argument.usage(name) for name, argument in self.arguments.items())])

    def run(self, node: Any, arguments: Mapping[str, Any]) -> Any:
        """Validate the arguments and call the function. Raises ArgumentsError; the function's errors propagate."""
        return self.function(node, **self._checked(arguments))

    def _checked(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the validated arguments, without the None values that Celery's clients send for omitted ones."""
        _, *parameters = signature_of(self.function).parameters.values()
        named = {each.name: each for each in parameters if each.kind is not each.VAR_KEYWORD}
        given = {name: value for name, value in arguments.items() if value is not None}
        problems = [f"no {name}" for name, each in named.items() if each.default is each.empty and name not in given]
        for name, value in given.items():
            if name in named and not _matches(value, named[name].annotation):
                problems.append(f"{name} = {bounded_repr(value, 80)}")
            elif name not in named and len(named) == len(parameters):
                problems.append(f"{bounded_repr(name, 80)}, which it does not take")
        if problems:
            expected = ", ".join(map(_usage, parameters)) or "no arguments"
            raise ArgumentsError(f"{self.name}: expected {expected}; got {'; '.join(problems[:5])}")
        return given


class NodeCommands:
    """A registry of commands, filled at import time and read-only afterwards.

    For an App's own commands, ``reserved`` holds the names that they may not have.
    """

    def __init__(self, reserved: Collection[str] = ()) -> None:
        self._reserved = reserved
        self._commands: dict[str, NodeCommand] = {}

    def inspect[Decorated: Function](self, function: Decorated) -> Decorated:
        """Decorator: register a read-only command, named after the function."""
        return self.command("inspect")(function)

    def control[Decorated: Function](self, function: Decorated) -> Decorated:
        """Decorator: register a command that changes state, named after the function."""
        return self.command("control")(function)

    def command[Decorated: Function](self, group: Group, **traits: Any) -> Callable[[Decorated], Decorated]:
        """Decorator factory, for a command that sets ``timeout``, ``internal`` or ``answered`` (see NodeCommand)."""

        def add(function: Decorated) -> Decorated:
            name = function.__name__
            where = f"remote-control command {name!r}"
            if name in self._reserved:
                raise AppError(f"{where}: a built-in command has this name; choose another")
            if not signature_of(function).parameters:
                raise AppError(f"{where}: expected a function that takes the node as an argument")
            self._commands[name] = NodeCommand(name, group, function, **traits)
            return function

        return add

    def __iter__(self) -> Iterator[NodeCommand]:
        return iter(self._commands.values())


def type_text(annotation: Any) -> str:
    """Return the type in an annotation as source text: ``str | list[str]``."""
    if isinstance(annotation, str):  # under ``from __future__ import annotations``
        return annotation
    plain = annotation.__origin__ if get_origin(annotation) is Annotated else annotation
    return inspect.formatannotation(plain).replace("typing.", "")


def _usage(parameter: inspect.Parameter) -> str:
    """Format a parameter for users: ``name: str``, in brackets if it is optional."""
    untyped = parameter.annotation is parameter.empty
    text = parameter.name if untyped else f"{parameter.name}: {type_text(parameter.annotation)}"
    return text if parameter.default is parameter.empty else f"[{text}]"


def _matches(value: Any, annotation: Any) -> bool:
    """Return True if a JSON value matches ``annotation``, which may be a ``|`` union."""
    kinds = [kind.strip() for kind in type_text(annotation).split("|")]
    if any(kind not in _JSON_TYPES for kind in kinds if kind != "None"):
        return True
    return any(_has_type(value, kind) for kind in kinds if kind != "None")


def _has_type(value: Any, kind: str) -> bool:
    if kind == "bool":
        return type(value) in (bool, int) and value in (0, 1)  # Flower sends 1
    if isinstance(value, bool):  # bool is a subclass of int
        return False
    if kind == "list[str]" and isinstance(value, list):
        return all(isinstance(item, str) for item in value)
    return isinstance(value, _JSON_TYPES[kind])
