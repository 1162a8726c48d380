"""Remote-control commands: their names, custom commands, and argument validation against signatures."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from celery.worker.control import Panel

from greenworker import App
from greenworker.app.remote.commands import CELERY_COMMANDS, ArgumentsError, NodeCommand
from greenworker.control import command_table, inspect_commands
from greenworker.control.inspect_commands import MAX_LISTED_TASKS
from greenworker.errors import AppError
from greenworker.execution.request import Move
from tests.support.execution.fakes import RecordingSource, make_app, make_request


def test_only_celerys_names_are_reserved() -> None:
    """An App's custom commands may not use these names."""
    in_celery = {name for name, function in Panel.data.items() if function.__module__ == "celery.worker.control"}
    assert command_table.CURRENT.keys() & in_celery == CELERY_COMMANDS


def answer(function: Any, **arguments: Any) -> Any:
    return NodeCommand("try", "inspect", function).run("node", arguments)


def test_arguments_are_validated_against_signature() -> None:
    def typed(node: Any, ids: str | list[str], n: int = 1, part: float = 0.5, yes: bool = False) -> Any:
        return node, ids, n, part, yes

    def free(node: Any, **others: Any) -> Any:
        return others

    assert answer(typed, ids="a") == ("node", "a", 1, 0.5, False)
    assert answer(typed, ids=["a"], n=None, part=2, yes=True) == ("node", ["a"], 1, 2, True)
    assert answer(free, a=1, b="2") == {"a": 1, "b": "2"}
    usage = "try: expected ids: str | list[str], [n: int], [part: float], [yes: bool]; got "
    assert answer(typed, ids="a", yes=1)[-1], "as Flower has it"
    for wrong, told in [
        ({}, "no ids"),
        ({"ids": None}, "no ids"),
        ({"ids": [1]}, "ids = [1]"),
        ({"ids": "a", "n": True}, "n = True"),
        ({"ids": "a", "n": 1.5}, "n = 1.5"),
        ({"ids": "a", "part": "x", "yes": 2}, "part = 'x'; yes = 2"),
        ({"ids": "a", "m": 1}, "'m', which it does not take"),
        ({"ids": "a", "node": 1}, "'node', which it does not take"),
    ]:
        with pytest.raises(ArgumentsError) as caught:
            answer(typed, **wrong)
        assert str(caught.value) == usage + told


def test_custom_command_may_share_name_with_newer_builtin() -> None:
    app = App("own", set_as_current=False)

    @app.inspect_command
    def task_history(node: Any) -> None: ...

    assert [command.function for command in app.node_commands] == [task_history]


def test_custom_commands_are_registered_and_validated() -> None:
    app = App("own", set_as_current=False)

    @app.control_command
    def set_discount(node: Any, percent: float) -> Any:
        return percent

    [command] = app.node_commands
    assert (command.name, command.group, command.function) == ("set_discount", "control", set_discount)
    with pytest.raises(AppError, match="'ping': a built-in command has this name"):

        @app.inspect_command
        def ping(node: Any) -> None: ...

    with pytest.raises(AppError, match="expected a function that takes the node"):

        @app.inspect_command
        def nothing() -> None: ...


def test_task_listing_is_limited_to_the_oldest_tasks() -> None:
    app, source = make_app(), RecordingSource()
    requests = [make_request(app=app, source=source, task_id=str(number)) for number in range(MAX_LISTED_TASKS + 1)]
    for request in requests:
        request.move(Move.SUBMIT)
    node: Any = SimpleNamespace(ledger=SimpleNamespace(at=lambda *stages: requests), hostname="here", app=app)
    node.scheduler = SimpleNamespace(waits_for=lambda request: None)
    told = [task["id"] for task in inspect_commands.reserved(node)]
    assert told == [request.id for request in requests[:MAX_LISTED_TASKS]], "the oldest"
