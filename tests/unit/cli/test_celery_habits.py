"""Command lines that Celery's users type from memory."""

from __future__ import annotations

import pytest

from greenworker.cli import main
from greenworker.cli.commands import events


@pytest.mark.parametrize(
    ("name", "advice"), [("flower", "celery -A APP flower"), ("shell", "celery -A APP shell"), ("multi", "--processes")]
)
def test_celery_only_commands_suggest_alternative(name: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["-A", "proj", name]) == 64
    assert advice in capsys.readouterr().err


def test_events_accepts_dump() -> None:
    assert main.parse("events", events, ["--dump"]).dump


def test_call_refuses_arguments_given_both_ways(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["call", "shop.add", "1", "--args", "[2]"]) == 64
    assert "either in --args or after its name" in capsys.readouterr().err
