"""A remote-control command's CLI usage and client method are generated from its function on the node."""

from __future__ import annotations

from typing import Annotated, Any

import pytest

from greenworker.app.remote.commands import COUNT, ID, NAME, Argument, Group, NodeCommand, NodeCommands
from scripts.lib.remote_control import method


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


def test_usage_and_help_are_derived_from_function() -> None:
    command = command_of(sing)
    assert (command.name, command.group, command.help) == ("sing", "control", "Sing a song.")
    assert command.usage == "sing NAME [times=N]"


def test_client_method_is_generated_from_function() -> None:
    """``destination`` takes the position of ``*``, as in Celery. Arguments only Celery clients send are omitted."""
    assert method(command_of(sing)) == SING


def test_gathering_argument_becomes_varargs() -> None:
    def find(node: Any, ids: Any) -> Any:
        """Find tasks."""

    find.__annotations__ = {"ids": Annotated[list[str], Argument(ID, "ids of tasks", gather=list)]}
    text = method(command_of(find, "inspect"))
    assert "def find(self, *ids: str | Sequence[str]) -> Any:" in text
    assert "return self.ask('find', ids=_flat(ids))" in text


def test_unreadable_annotation_or_missing_docstring_raises() -> None:
    def written(node: Any, song: Annotated[str, "annotations of this file are text"]) -> None:
        """Sing."""

    with pytest.raises(ValueError, match=r"written: song: expected Annotated\[TYPE, Argument"):
        method(command_of(written))
    with pytest.raises(ValueError, match="expected a docstring"):
        method(command_of(lambda node: None))
