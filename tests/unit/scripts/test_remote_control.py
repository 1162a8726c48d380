"""A remote-control command is written once, as a function on the node: all else is made of it."""

from __future__ import annotations

from typing import Annotated, Any

import pytest

from greenworker.app.remote.commands import COUNT, ID, NAME, Argument, Group, NodeCommand, NodeCommands
from scripts.remote_control import method


def command_of(function: Any, group: Group = "control") -> NodeCommand:
    commands = NodeCommands()
    commands.command(group)(function)
    [command] = commands
    return command


def sing(node: Any, song: Any, hidden: Any = None, *, times: Any = 1) -> Any:
    """Sing a song.

    Neighbours may complain.
    """


sing.__annotations__ = {
    "song": Annotated[str, Argument(NAME, "what to sing")],
    "times": Annotated[int | None, Argument(COUNT, "how often")],
}

SING = '''
    def sing(self, song: str, destination: Nodes = None, times: int | None = 1, \
**options: Unpack[BroadcastOptions]) -> Replies:
        """Sing a song.

        Neighbours may complain.
        """
        return self.broadcast('sing', {'song': song, 'times': times}, destination, **options)
'''


def test_a_function_makes_the_command_line_and_its_help() -> None:
    command = command_of(sing)
    assert (command.name, command.group, command.help) == ("sing", "control", "Sing a song.")
    assert command.usage == "sing NAME [times=N]"


def test_a_function_makes_the_method_of_the_client() -> None:
    """With ``destination`` where ``*`` stands, as in Celery, and without what only Celery's clients send."""
    assert method(command_of(sing)) == SING


def test_one_argument_of_many_names_takes_each_of_them() -> None:
    def find(node: Any, ids: Any) -> Any:
        """Find tasks."""

    find.__annotations__ = {"ids": Annotated[list[str], Argument(ID, "ids of tasks", gather=list)]}
    text = method(command_of(find, "inspect"))
    assert "def find(self, *ids: str | Sequence[str]) -> Any:" in text
    assert "return self.ask('find', ids=_flat(ids))" in text


def test_what_cannot_be_read_is_told() -> None:
    def written(node: Any, song: Annotated[str, "annotations of this file are text"]) -> None:
        """Sing."""

    with pytest.raises(ValueError, match=r"written: song: expected Annotated\[TYPE, Argument"):
        method(command_of(written))
    with pytest.raises(ValueError, match="expected a docstring"):
        method(command_of(lambda node: None))
