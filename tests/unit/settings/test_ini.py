"""The INI parser: values, line numbers and syntax errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.settings import load_settings
from greenworker.settings.ini import read_file, read_ini


def values(text: str) -> dict[tuple[str, str], str]:
    return {(entry.section, entry.key): entry.value for entry in read_ini(text).entries}


@pytest.mark.parametrize(
    "value", ["100%", "amqp://u:p%40@[::1]:5672//", "a;b", "a#b", "a = b", "[::1]", '"quoted"', "${x}"]
)
def test_special_characters_in_values_are_literal(value: str) -> None:
    document = read_ini(f"[broker]\nurl = {value}\n")
    assert document.problems == []
    assert document.entries[0].value == value


def test_comment_lines_are_skipped_even_inside_multiline_value() -> None:
    text = "# one\n; two\n[worker]\nqueues = a\n  # not b\n  b\n\n  c\n"
    assert values(text) == {("worker", "queues"): "a\nb\nc"}


def test_keys_are_normalised_and_lines_counted(tmp_path) -> None:
    (tmp_path / "shop.ini").write_bytes(b"\xef\xbb\xbf\r\n[worker]\r\nShutdown-Timeout=5s\r\n")
    document = read_ini(read_file(tmp_path / "shop.ini").text)
    entry = document.entries[0]
    assert (entry.key, entry.written, entry.line, entry.value) == ("shutdown_timeout", "Shutdown-Timeout", 3, "5s")
    assert document.problems == []


def test_section_name_whitespace_is_collapsed() -> None:
    assert values("[ queue   mail ]\nweight=2") == {("queue mail", "weight"): "2"}


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        ("x = 1", 1, "key 'x' before any [section]"),
        ("  x = 1", 1, "indented line, but there is no value above it to continue"),
        ("[worker]\n  x = 1", 2, "indented line, but there is no value above it to continue"),
        ("[worker]\nconcurrency", 2, "expected 'key = value'"),
        ("[worker]\na b = 1", 2, "expected 'key = value', with one word"),
        ("[worker]\n= 1", 2, "expected 'key = value'"),
        ("[worker", 1, "expected a section such as [worker]"),
        ("[]", 1, "expected a section such as [worker]"),
        ("[worker] # note", 1, "expected a section such as [worker]"),
        ("[worker]\nx=1\n[broker]\n[worker]", 4, "duplicate section [worker] (first on line 1)"),
        ("[worker]\nx=1\nX=2", 3, "duplicate key 'X' in section [worker] (first on line 2)"),
        ("[worker]\nx=1\x00", 2, "expected text, got a control character"),
    ],
)
def test_syntax_error_is_reported_with_line_number(text: str, line: int, problem: str) -> None:
    problems = read_ini(text).problems
    assert [number for number, _ in problems] == [line]
    assert problems[0][1].startswith(problem)


def test_continuation_of_invalid_line_is_skipped() -> None:
    document = read_ini("[worker]\nurl amqp://u:secret@\n   more-secret\nname = x\n")
    assert len(document.problems) == 1
    assert "secret" not in str(document.problems)
    assert [entry.key for entry in document.entries] == ["name"]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_all_line_endings_are_accepted(tmp_path: Path, end: str) -> None:
    """Including a bare CR: read as one line, a file that starts with a comment would be silently ignored."""
    path = tmp_path / "shop.ini"
    path.write_bytes(end.join(["# the shop", "[worker]", "concurrency = 7", ""]).encode())
    assert load_settings(config_files=(path,), environ={}).worker.concurrency == 7


def test_colon_and_space_separate_key_and_value() -> None:
    assert values("[broker]\nurl: amqp://h\nheartbeat : 5s\nname = a: b\naccept:\n json") == {
        ("broker", "url"): "amqp://h",
        ("broker", "heartbeat"): "5s",
        ("broker", "name"): "a: b",
        ("broker", "accept"): "json",
    }
