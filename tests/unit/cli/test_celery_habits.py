"""Command lines that Celery's users type from memory."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest

from greenworker.cli import main
from greenworker.cli.commands import events
from tests.support.worker import run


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


@pytest.mark.parametrize(
    ("word", "flags"),
    [
        ("--time-limit=300 --concurrency=8", "--time-limit 300 --concurrency=8"),
        ("--time-limit=300 --concurrency 8", "--time-limit 300 --concurrency 8"),
        ("-c 8 -Q a,b", "-c 8 -Q a,b"),
        ("-E --time-limit=300", "-E --time-limit=300"),
        ("--without-gossip --concurrency=8 -E", "--without-gossip --concurrency=8 -E"),
        ("--workdir='/srv/my shop' -c 8", "--workdir '/srv/my shop' -c 8"),
        ("--statedb= -c 8", "--statedb '' -c 8"),
    ],
)
def test_multi_splits_options_in_one_word(word: str, flags: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["multi", "start", "one", word]) == 64
    assert capsys.readouterr().err.endswith(f"one%I.log {flags}\n")


def test_events_accepts_dump() -> None:
    assert main.parse("events", events, ["--dump"]).dump


def test_call_refuses_arguments_given_both_ways(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["call", "shop.add", "1", "--args", "[2]"]) == 64
    assert "either in --args or after its name" in capsys.readouterr().err


@pytest.mark.parametrize("name", main.COMMANDS)
def test_every_command_takes_the_global_options(name: str) -> None:
    parser = main.Parser()
    main.configure(importlib.import_module(main.COMMANDS[name]), parser)
    options = "-A proj -b redis:// --result-backend redis:// --loader app --workdir /srv -q --no-color --skip-checks"
    words = ["install", "1"] if name == "service" else ["1"]
    namespace, unknown = parser.parse_known_args([*options.split(), *words])
    assert namespace.workdir == "/srv"
    assert unknown in ([], ["1"])


@pytest.mark.full
def test_workdir_finds_the_app_but_not_the_settings_file(tmp_path: Path) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "src/proj.py").write_text("import celery\napp = celery.Celery(task_default_queue='orders')")
    (tmp_path / "shop.ini").write_text("[worker]\napp = proj")
    for command in "print-config", "check-config":
        done = run(tmp_path, "--workdir", "src", "-C", "shop.ini", command, "--import")
        assert "orders" in done.stdout, done.stderr


def test_a_missing_workdir_is_a_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["--workdir", str(tmp_path / "missing"), "print-config"]) == 64
    assert "--workdir: expected a directory" in capsys.readouterr().err
