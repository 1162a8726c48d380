"""The commands' tables: their widths, their colours, and data that tries to forge a row."""

from __future__ import annotations

import io
from collections import defaultdict
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, requires

import pytest
from packaging.requirements import Requirement
from wcwidth import wcswidth

from greenworker.cli.commands import history
from greenworker.cli.terminal import Console, Group, Table, Text


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize("width", [20, 21, 40, 200])
def test_wide_characters_wrap_and_keep_the_columns_aligned(width):
    table = Table("Task", "Id")
    table.columns[1].no_wrap = True
    table.add_row("請求" * 15, "0123456789")
    table.add_row("cafe\u0301 au lait", "0123456789")
    Console(output := io.StringIO(), width).print(table)
    lines = output.getvalue().splitlines()
    assert [wcswidth(line) for line in lines if line.endswith("0123456789")] == [min(width, 73)] * 2
    assert output.getvalue().count("請") == output.getvalue().count("求") == 15


@pytest.mark.parametrize(
    ("stream", "environ", "expected"),
    [
        (Terminal, {}, "\x1b[1;31mx\x1b[0m\n"),
        (Terminal, {"NO_COLOR": "1"}, "\x1b[1mx\x1b[0m\n"),
        (Terminal, {"TERM": "dumb"}, "x\n"),
        (io.StringIO, {}, "x\n"),
        (io.StringIO, {"FORCE_COLOR": "1"}, "\x1b[1;31mx\x1b[0m\n"),
    ],
)
def test_colours(monkeypatch, stream, environ, expected):
    for name in ("NO_COLOR", "FORCE_COLOR", "TERM"):
        monkeypatch.setenv(name, environ.get(name, ""))
    Console(output := stream()).print(Text("x", "bold red"))
    assert output.getvalue() == expected


def test_live_view_fits_the_screen_and_restores_it(monkeypatch):
    monkeypatch.setenv("LINES", "3")
    with pytest.raises(KeyboardInterrupt), Console(output := Terminal()).live(screen=True) as draw:
        draw(Group("a", "b", "c"))
        raise KeyboardInterrupt
    assert output.getvalue() == "\x1b[?1049h\x1b[H\x1b[Ja\nb\n\x1b[?1049l"


@pytest.mark.parametrize("columns", ["80", "250"])
@pytest.mark.parametrize("control", ["\n", "\r", "\t", "\x1b", "\x85", "\u2028", "\u202e"])
def test_argument_cannot_forge_a_row_of_the_history(monkeypatch, capsys, columns, control):
    monkeypatch.setenv("COLUMNS", columns)
    run = defaultdict(lambda: None, at=0, state="SUCCESS", name="t", id="1", keys=[], arguments=f"a{control}forged")
    history._print([run])
    assert repr(run["arguments"]).strip("'") in capsys.readouterr().out


def test_no_requirement_installs_rich():
    extras = "celery,msgpack,postgresql,redis,reload,sentry,tracing,yaml,zstd"
    pending = [Requirement(f"greenworker[{extras}]")]
    seen = set()
    while pending:
        package = pending.pop()
        seen.add(package)
        with suppress(PackageNotFoundError):  # the fast tier does not install every extra
            for each in map(Requirement, requires(package.name) or ()):
                applies = not each.marker or any(each.marker.evaluate({"extra": x}) for x in ("", *package.extras))
                if applies and each not in seen:
                    pending.append(each)
    names = {each.name.lower() for each in seen}
    assert "vine" in names
    assert not names & {"rich", "better-exceptions"}
