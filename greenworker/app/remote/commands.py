"""What a remote-control command is: a function on the node, from whose signature and docstring all else is made.

A function takes the node (``greenworker.control.node.Node``) and the command's arguments, and returns the answer, which
must be valid JSON. Arguments are checked against its signature before the call; ``**others`` accepts any.

The commands that every node has are the functions in ``control/inspect_commands`` and ``control/control_commands``.
The command line reads them there. A program that sends commands must not import them, since they would load most of a
worker. So scripts/generate makes the methods of ``app.control`` from them, in ``app/remote/generated``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

from greenworker.base.records import record
from greenworker.errors import AppError, GreenworkerError
from greenworker.protocol.display import bounded_repr
from greenworker.settings.kinds import MOST_SLOTS, Boolean, Duration, Integer, Kind, Text

Group = Literal["inspect", "control"]
Function = Callable[..., Any]
Decorated = TypeVar("Decorated", bound=Function)

DEFAULT_TIMEOUT = 1.0  # seconds that a client waits for replies
TERMINATE_SIGNAL = "SIGTERM"  # what Celery's clients send
NO_COMMAND = "this node has no command {!r}"  # the answer to an unknown command


@record
class Argument:
    """How the command line takes an argument: what its words look like, and how they become the value.

    It is given in a function's signature: ``n: Annotated[int, Argument(COUNT, "how many")] = 1``. Arguments without it
    can only be sent by other clients, such as Celery's.

    Without the argument, ``default`` is sent, or nothing if that is None. ``required`` is for arguments that only the
    node can do without. An argument with ``gather`` takes all the remaining words, and ``gather`` combines their values
    into one.
    """

    kind: Kind[Any]
    help: str
    required: bool = False
    default: Any = None
    gather: Callable[[Sequence[Any]], Any] | None = None

    def usage(self, name: str) -> str:
        """Its part of the command's usage line: ``TASK``, ``ID ...`` or ``[soft=DURATION]``."""
        text = f"{self.kind.metavar} ..." if self.gather else self.kind.metavar
        if self.required:
            return text
        return f"[{text}]" if self.gather else f"[{name}={text}]"


def stamps(pairs: Sequence[str]) -> dict[str, list[str]]:
    """``["tenant=a", "tenant=b"]`` as the mapping that ``revoke_by_stamped_headers`` takes."""
    headers: dict[str, list[str]] = {}
    for name, _, value in (pair.partition("=") for pair in pairs):
        headers.setdefault(name, []).append(value)
    return headers


# The kinds of words that arguments are made of.
ID = Text("ID", "the id of a task, without blanks", r"[^\s,]{1,255}")
TASK = Text("TASK", "the name of a task, such as shop.tasks.add", r"\S{1,255}")
QUEUE = Text("QUEUE", "the name of a queue, without blanks", r"\S{1,255}")
RATE = Text("RATE", "a rate such as 100/s, 10/m or 1/h, or 0 for no limit", r"[0-9]{1,9}(\.[0-9]{1,9})?(/[smh])?")
SIGNAL = Text("SIGNAL", "the name of a signal, such as TERM or KILL", r"[A-Z0-9]{2,12}")
STAMP = Text("HEADER=VALUE", "HEADER=VALUE, such as tenant=acme", r"[^=\s]+=.+")
NAME = Text("NAME", "a name without blanks", r"\S{1,255}")
OPTION = Text("OPTION", "a task's option, such as rate_limit", r"\S{1,255}")
COUNT = Integer(1, MOST_SLOTS)
FEWEST = Integer(0, MOST_SLOTS)
MOST = Integer(1, MOST_SLOTS, "MAX")
YES_NO = Boolean()
DURATION = Duration()

# Annotation -> the types that a JSON value may have for it. Other annotations (Any, a class) are not checked.
_JSON_TYPES: Mapping[str, tuple[type, ...]] = {
    "str": (str,),
    "int": (int,),
    "float": (int, float),
    "bool": (bool,),
    "list[str]": (list,),
    "dict[str, Any]": (dict,),
}


class ArgumentsError(GreenworkerError):
    """A command was sent with arguments that it does not take; the text says which it takes."""


@record
class NodeCommand:
    """A command, and the function that carries it out. An ``inspect`` command asks for something, a ``control`` command
    changes something.

    ``timeout`` is how many seconds nodes may need to answer. ``internal`` commands are sent by nodes to each other.
    ``answered`` is False if Celery's nodes send no answer.
    """

    name: str
    group: Group
    function: Function
    timeout: float = DEFAULT_TIMEOUT
    internal: bool = False
    answered: bool = True

    @property
    def paragraphs(self) -> list[str]:
        """Those of the function's docstring. Raises ValueError if it has none."""
        text = inspect.getdoc(self.function)
        if not text:
            raise ValueError(f"{self.function.__module__}.{self.name}: expected a docstring, which becomes its help")
        return text.split("\n\n")

    @property
    def help(self) -> str:
        """What it does, on one line."""
        return " ".join(self.paragraphs[0].split())

    @property
    def parameters(self) -> dict[str, tuple[inspect.Parameter, Argument]]:
        """The arguments that our clients send, in order. Raises ValueError for annotations that cannot be read."""
        found: dict[str, tuple[inspect.Parameter, Argument]] = {}
        for each in list(inspect.signature(self.function).parameters.values())[1:]:
            if isinstance(each.annotation, str) or "Annotated[" in type_text(each.annotation):
                raise ValueError(
                    f"{self.function.__module__}.{self.name}: {each.name}: expected Annotated[TYPE, Argument(...)] "
                    f"with nothing around it, and no annotations import from __future__; got {each.annotation}"
                )
            for said in get_args(each.annotation)[1:]:
                if isinstance(said, Argument):
                    required = said.required or each.default is each.empty
                    found[each.name] = each, Argument(said.kind, said.help, required, said.default, said.gather)
        return found

    @property
    def arguments(self) -> dict[str, Argument]:
        """Those that the command line takes, by name."""
        return {name: argument for name, (_, argument) in self.parameters.items()}

    @property
    def usage(self) -> str:
        """The usage line: the name and the arguments."""
        return " ".join([self.name, *(argument.usage(name) for name, argument in self.arguments.items())])

    def run(self, node: Any, arguments: Mapping[str, Any]) -> Any:
        """Call it. Raises ArgumentsError, and whatever the function raises."""
        return self.function(node, **self._checked(arguments))

    def _checked(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments to call with. None is left out: Celery's clients send it for arguments that were not given."""
        _, *parameters = inspect.signature(self.function).parameters.values()
        named = {each.name: each for each in parameters if each.kind is not each.VAR_KEYWORD}
        given = {name: value for name, value in arguments.items() if value is not None}
        faults = [f"no {name}" for name, each in named.items() if each.default is each.empty and name not in given]
        for name, value in given.items():
            if name in named and not _fits(value, named[name].annotation):
                faults.append(f"{name} = {bounded_repr(value, 80)}")
            elif name not in named and len(named) == len(parameters):
                faults.append(f"{bounded_repr(name, 80)}, which it does not have")
        if faults:
            expected = ", ".join(map(_usage, parameters)) or "no arguments"
            raise ArgumentsError(f"{self.name}: expected {expected}; got {'; '.join(faults[:5])}")
        return given


class NodeCommands:
    """A set of commands. Filled while modules are imported, read afterwards."""

    def __init__(self) -> None:
        self._commands: dict[str, NodeCommand] = {}

    def inspect(self, function: Decorated) -> Decorated:
        """Decorator: a command that only asks, named after the function."""
        return self.command("inspect")(function)

    def control(self, function: Decorated) -> Decorated:
        """Decorator: a command that changes something, named after the function."""
        return self.command("control")(function)

    def command(self, group: Group, **traits: Any) -> Callable[[Decorated], Decorated]:
        """The same for a command with ``timeout``, ``internal`` or ``answered``: see NodeCommand."""

        def add(function: Decorated) -> Decorated:
            self._add(NodeCommand(function.__name__, group, function, **traits))
            return function

        return add

    def _add(self, command: NodeCommand) -> None:
        self._commands[command.name] = command

    def __iter__(self) -> Iterator[NodeCommand]:
        return iter(self._commands.values())


class AppCommands(NodeCommands):
    """The commands that an App adds to its nodes. ``taken``: the names of those that every node has."""

    def __init__(self, taken: Collection[str]) -> None:
        super().__init__()
        self._taken = taken

    def _add(self, command: NodeCommand) -> None:
        if command.name in self._taken:
            raise AppError(f"remote-control command {command.name!r}: every node has one of this name; choose another")
        if not inspect.signature(command.function).parameters:
            raise AppError(
                f"remote-control command {command.name!r}: expected a function of the node, got one of nothing"
            )
        super()._add(command)


def type_text(annotation: Any) -> str:
    """The type that an annotation names, as it is written: ``str | list[str]``."""
    if isinstance(annotation, str):  # under ``from __future__ import annotations``
        return annotation
    plain = annotation.__origin__ if get_origin(annotation) is Annotated else annotation
    return inspect.formatannotation(plain).replace("typing.", "")


def _usage(parameter: inspect.Parameter) -> str:
    """A parameter as shown to users: ``name: str``, in brackets if it is optional."""
    untyped = parameter.annotation is parameter.empty
    text = parameter.name if untyped else f"{parameter.name}: {type_text(parameter.annotation)}"
    return text if parameter.default is parameter.empty else f"[{text}]"


def _fits(value: Any, annotation: Any) -> bool:
    """Whether a value from JSON fits ``annotation``, which may be several joined by ``|``."""
    kinds = [kind.strip() for kind in type_text(annotation).split("|")]
    if any(kind not in _JSON_TYPES for kind in kinds if kind != "None"):
        return True
    return any(_is(value, kind) for kind in kinds if kind != "None")


def _is(value: Any, kind: str) -> bool:
    if kind == "bool":
        return type(value) in (bool, int) and value in (0, 1)  # Flower sends 1
    if isinstance(value, bool):  # a bool is an int to Python
        return False
    if kind == "list[str]" and isinstance(value, list):
        return all(isinstance(item, str) for item in value)
    return isinstance(value, _JSON_TYPES[kind])
