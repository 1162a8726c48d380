"""Formatting of remote-control replies, in the shapes that Celery and greenworker nodes send."""

from __future__ import annotations

import io
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from greenworker.cli.remote import exit_code
from greenworker.cli.replies import format_elapsed, show_replies
from greenworker.cli.terminal import Console
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, EXIT_UNAVAILABLE

UNKNOWN = {"error": "KeyError('slow')"}  # a Celery node's reply to an unknown command
ID = "8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e"


def shown(command: str, answers: dict[str, Any], width: int = 80) -> str:
    output = io.StringIO()
    show_replies(Console(output, width), command, answers)
    lines = [line.rstrip() for line in output.getvalue().splitlines()]
    assert all(len(line) <= width for line in lines)
    return "\n".join(lines)


def a_task(**fields: Any) -> dict[str, Any]:
    return {"id": ID, "name": "shop.tasks.mail", "args": [1, "[b]x[/b]"], "kwargs": {"z": None}, **fields}


def test_short_replies_are_shown_in_one_table() -> None:
    answers = {
        "b@host": {"ok": "pong"},
        "a@host": {"error": "KeyError('slow')"},
        "c@host": None,
        "d@host": {"clock": 7},
        "e@host": [],
        "f@host": {"error": "unknown task"},
        "g@host": {"error": "this node has no command 'slow'"},
    }
    assert shown("slow", answers).splitlines()[2:] == [
        "a@host   does not support 'slow'",
        "b@host   pong",
        "c@host   done",
        "d@host   clock: 7",
        "e@host   none",
        "f@host   unknown task",
        "g@host   does not support 'slow'",
    ]


@pytest.mark.parametrize(
    ("answers", "named", "code"),
    [
        ({"a@h": {"ok": "pong"}, "celery@h": UNKNOWN}, None, EXIT_OK),
        ({"a@h": {"ok": "pong"}, "celery@h": UNKNOWN}, ["a@h", "celery@h"], EXIT_UNAVAILABLE),
        ({"celery@h": UNKNOWN}, None, EXIT_UNAVAILABLE),
        ({"a@h": {"error": "unknown task"}, "celery@h": UNKNOWN}, None, EXIT_SOFTWARE),
        ({"a@h": {"ok": "pong"}}, ["a@h", "b@h"], EXIT_UNAVAILABLE),
    ],
)
def test_exit_code_reflects_unsupported_failed_and_missing_replies(
    answers: dict[str, Any], named: list[str] | None, code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code("inspect", "slow", answers, named, 1.0, broker="redis://localhost") == code
    assert ("'slow' is not supported by celery@h" in capsys.readouterr().err) == ("celery@h" in answers)


def test_terminal_control_characters_are_escaped() -> None:
    """Anyone who can publish to the broker can forge a reply."""
    answers = {"a@host\x1b[2J": [a_task(name="shop.\x1b]0;title\x07mail")], "b@host": {"error": "\x9b31m"}}
    text = shown("active", answers)
    assert not {"\x1b", "\x07", "\x9b"} & set(text)
    assert r"a@host\x1b[2J" in text and r"shop.\x1b]0;title\x07mail" in text and r"\x9b31m" in text


def test_task_ids_are_never_truncated() -> None:
    """Users copy them. Text that looks like markup is printed literally."""
    eta = (datetime.now(UTC) + timedelta(hours=2, minutes=5, seconds=30)).isoformat()
    long = a_task(kwargs={"text": "x" * 200}, time_start=time.time() - 90.2)
    answers = {"a@host": [a_task(), long, {"eta": eta, "priority": 6, "request": a_task()}]}
    assert shown("active", answers, 80).splitlines()[3:6] == [
        f"  shop.tasks.mail   {ID}   waiting",
        f"  shop.tasks.mail   {ID}   for 1m 30s",
        f"  shop.tasks.mail   {ID}   in 2h 05m",
    ]
    lines = shown("active", answers, 120).splitlines()[3:6]
    assert lines[0] == f"  shop.tasks.mail   {ID}   waiting      1, '[b]x[/b]', z=None"
    assert f"{ID}   for 1m 30s   1, '[b]x[/b]', text='xxx" in lines[1] and lines[1].endswith("…")
    assert f"{ID}   reserved" in shown("query_task", {"a@host": {ID: ["reserved", a_task()]}})


def test_queues_text_lists_and_mappings_are_formatted() -> None:
    queue = {"name": "mail", "exchange": {"name": "post", "type": "topic"}, "routing_key": "a.*", "durable": True}
    assert "  mail    post       topic   a.*" in shown("active_queues", {"a@host": [queue]})
    assert "  mail (paused)   post" in shown("active_queues", {"a@host": [{**queue, "paused": "2026-03-01"}]})
    assert "  one\n    two" in shown("report", {"a@host": {"ok": "\none\n  two\n"}})
    assert "  shop.add\n  shop.mail" in shown("registered", {"a@host": ["shop.add", "shop.mail"]})
    pool = {"max-concurrency": 8, "threads": [1, 2]}
    stats = {"pool": pool, "ssl": False, "utime": 1.8110119999999998, "total": {}, "blocks": [], "x": None}
    assert [line.split() for line in shown("stats", {"a@host": stats}).splitlines()[1:8]] == [
        ["pool.max-concurrency", "8"],
        ["pool.threads", "1,", "2"],
        ["ssl", "no"],
        ["utime", "1.811"],
        ["total", "none"],
        ["blocks", "none"],
        ["x"],
    ]


def test_records_are_tabulated_with_stack_below_each_row() -> None:
    records = [{"id": ID, "name": "shop.add", "age": 61.5}, {"id": "2", "name": "shop.mail", "age": 2.25}]
    assert shown("slow", {"a@host": records}).splitlines()[1:5] == [
        f"  {'Id':<36}   Name        Age",
        "  " + "─" * 57,
        f"  {ID}   shop.add    1m 01s",
        f"  {'2':<36}   shop.mail   2.2s",
    ]
    stack = '  File "shop.py", line 3, in add\n    time.sleep(5)\n'
    lines = shown("stacks", {"a@host": {ID: {**records[0], "stack": stack}}}).splitlines()
    assert lines[3].split() == [ID, "shop.add", "1m", "01s"]
    assert lines[4:6] == ['    File "shop.py", line 3, in add', "      time.sleep(5)"]
    lines = shown("hub", {"a@host": {"lag": {"p50": 0.1, "max": 2.0}, "blocks": records}}).splitlines()
    assert [line.split()[:2] for line in lines[1:4]] == [["lag.p50", "0.1"], ["lag.max", "2.0"], ["blocks", "Id"]]


def test_format_elapsed() -> None:
    spans = {-1: "0.0s", 3.24: "3.2s", 61: "1m 01s", 3_600: "1h 00m", 100_000: "1d 3h"}
    assert {seconds: format_elapsed(seconds) for seconds in spans} == spans
