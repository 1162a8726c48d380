"""Command lines that Celery's users type from memory."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.cli import main
from greenworker.cli.commands import events


@pytest.mark.parametrize(
    ("name", "advice"), [("flower", "celery -A APP flower"), ("shell", "celery -A APP shell"), ("multi", "--processes")]
)
def test_celery_only_commands_suggest_alternative(name: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["-A", "proj", name]) == 64
    assert advice in capsys.readouterr().err


def test_multi_prints_a_command_for_each_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    line = f"--app proj multi start 2 -n host --verbose -c 4 -c:2 8 -Q:1 a,b -p {tmp_path}/run/%n.pid -Ofair"
    assert main.run(line.split()) == 64
    _, mkdir, *commands = capsys.readouterr().err.splitlines()
    assert set(mkdir.split()) == {"mkdir", "-p", f"{tmp_path}/run", "/var/log/celery"}
    assert commands == [
        f"  greenworker worker --app proj --detach -n {name}@host --pidfile {tmp_path}/run/{name}.pid "
        f"--logfile /var/log/celery/{name}%I.log {flags}"
        for name, flags in [("celery1", "-c 4 -Ofair -Q a,b"), ("celery2", "-c 8 -Ofair")]
    ]
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("start a b -c:3 1", "No node at index"),
        ("start 2 -c:a-b 1", "cannot be translated"),
        ("start a --logfile=%z", "cannot be translated"),
        ("stop a", "celery multi stopwait"),
    ],
)
def test_multi_explains_what_it_cannot_translate(line: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["multi", *line.split()]) == 64
    assert advice in capsys.readouterr().err


def test_events_accepts_dump() -> None:
    assert main.parse("events", events, ["--dump"]).dump


def test_call_refuses_arguments_given_both_ways(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["call", "shop.add", "1", "--args", "[2]"]) == 64
    assert "either in --args or after its name" in capsys.readouterr().err
