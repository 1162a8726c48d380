"""A newcomer's first mistakes are answered with what to type instead."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from greenworker.cli.commands import worker
from greenworker.cli.main import run


@pytest.mark.parametrize(
    ("command", "hint"),
    [
        (
            "check-config --import -A newsite",
            "leave out -A. Otherwise name the module that has it, such as newsite.set",
        ),
        ("check-config --import -A jobs.py", "write -A jobs\n"),
        ("check-config --import -A jobs.py:app", "write -A jobs:app\n"),
        ("worker jobs", "To name the app, put -A before it"),
        ("check-config -b postgresql+psycopg://ann:hunter2@db/shop", "starts with postgresql://, so remove the +"),
        ("check-config --result-backend postgresql+asyncpg://db/shop", "starts with postgresql://, so remove the +"),
    ],
)
@pytest.mark.usefixtures("state")
def test_mistake_gets_its_hint(
    command: str, hint: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("newsite").mkdir()
    for name in "manage.py", "jobs.py", "newsite/__init__.py", "newsite/settings.py":
        Path(name).touch()
    assert run(command.split()) != 0
    error = capsys.readouterr().err
    assert hint in error
    assert "hunter2" not in error


def test_short_help_has_twenty_of_the_real_options(capsys: pytest.CaptureFixture[str]) -> None:
    shown = {}
    for flag in "--help", "--help-all":
        with pytest.raises(SystemExit, match="0"):
            run(["worker", flag])
        text = capsys.readouterr().out
        assert worker.EPILOG in text
        shown[flag] = re.findall(r"^  ((?:-[\w-]+(?:, )?)+)", text, re.MULTILINE)
    assert len(shown["--help"]) == 20
    assert set(", ".join(shown["--help"]).split(", ")) < set(", ".join(shown["--help-all"]).split(", "))


@pytest.mark.parametrize(("isolation", "warns"), [("process", True), ("green", False)])
def test_thread_safe_with_isolation_process_is_a_warning(capsys, isolation, warns):
    assert run(["check-config", "--thread-safe", "--isolation", isolation]) == 0
    assert ("--thread-safe ([task] thread_safe) has no effect" in "".join(capsys.readouterr())) == warns
