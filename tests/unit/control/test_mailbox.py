"""Remote commands are ordered and bounded, and a hung one blocks no other. Patterns match in bounded time."""

from __future__ import annotations

import threading
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.control.mailbox import MAX_COMMANDS, MAX_PATTERN_CHARS, ORDERING_TIMEOUT, CommandRunner, is_for
from greenworker.errors import MalformedMessage
from greenworker.protocol.pidbox import Command
from tests.support import speed
from tests.support.polling import wait_until


def test_commands_run_in_order_past_a_hung_one() -> None:
    turns, done, gate = CommandRunner(), list[int](), threading.Event()
    assert turns.submit("hang", lambda: gate.wait(60) and None)
    began = time.monotonic()
    for number in range(30):
        assert turns.submit("count", lambda number=number: done.append(number))  # type: ignore[misc]
    wait_until(lambda: len(done) == 30, state=lambda: done)
    assert sorted(done) == list(range(30))
    took = time.monotonic() - began
    if done != sorted(done):
        assert took > 1.5 * ORDERING_TIMEOUT, done
        speed.miss(f"a command took longer than the ordering timeout, and was overtaken: {done}")
    # one ordering timeout, not thirty
    speed.at_most(took, 2 + ORDERING_TIMEOUT, "seconds for all")
    assert turns.names == ["hang"]
    gate.set()
    assert turns.wait(10) == []


def test_commands_beyond_limit_are_refused_until_there_is_room(caplog: pytest.LogCaptureFixture) -> None:
    turns, gate = CommandRunner(), threading.Event()
    for _ in range(MAX_COMMANDS):
        assert turns.submit("hang", lambda: gate.wait(30) and None)
    began = time.monotonic()
    for _ in range(100):
        assert not turns.submit("late", lambda: pytest.fail("it was refused"))
    # it waits for room once, not a hundred times
    speed.at_most(time.monotonic() - began, 20 * ORDERING_TIMEOUT, "seconds to refuse all")
    assert turns.wait(0.01) == ["hang"]
    gate.set()
    assert turns.wait(10) == []
    assert turns.submit("late", lambda: {}["a fault"])  # type: ignore[func-returns-value, index]
    assert turns.wait(10) == []
    assert "Unexpected error in remote command late" in caplog.text


NODE = "web-17@host.example.org"
# On this name, unbounded backtracking would take far longer than the test can run.
LONG_NODE = "a" * 60


def command(pattern: str | None = None, matcher: str | None = None, destination: list[str] | None = None) -> Command:
    return Command("ping", {}, destination, pattern, matcher, None, None, 0, 0.0)


@pytest.mark.parametrize(
    ("asked", "meant"),
    [
        (command(), True),
        (command(destination=[NODE]), True),
        (command(destination=["other@host"]), False),
        (command("web-*", "glob"), True),
        (command("db-*", "glob"), False),
        (command(r"(?:web|db)-[0-9]+@.*\.example\.(com|org)$", "pcre"), True),
        (command(r"db-\d{2}@", "pcre"), False),
        (command(r"[^(*+]+-17", "pcre"), True),
    ],
)
def test_destination_and_pattern_select_node(asked: Command, meant: bool) -> None:
    assert is_for(NODE, asked) is meant


@pytest.mark.parametrize(
    ("pattern", "matcher", "told"),
    [
        ("(a+)+$", "pcre", "repeated groups are not allowed"),
        ("(?x)(a|a) *b", "pcre", r"start with \(\?"),
        ("(a|a)" * 40 + "b", "pcre", "too many ways"),
        ("a*" * 20 + "b", "pcre", "too many ways"),
        ("a?" * 60 + "a" * 60, "pcre", "too many ways"),
        ("(", "pcre", "unterminated subpattern"),
        ("*" * (MAX_PATTERN_CHARS + 1), "glob", "at most 1000 characters, got 1001"),
        ("x", "sed", "No matcher installed for sed"),
    ],
)
def test_unsafe_or_invalid_pattern_is_rejected(pattern: str, matcher: str, told: str) -> None:
    with pytest.raises(MalformedMessage, match=told):
        is_for(LONG_NODE, command(pattern, matcher))


PIECES = ["a", "a*", "a+?", "a?", "a{0,9}", ".*", "[a]*", "a*+", "(", "(?:", "(?>", ")", "|", r"\1", "(?#)"]


@pytest.mark.filterwarnings("ignore:Possible nested set:FutureWarning")
@given(st.lists(st.sampled_from(PIECES), max_size=30), st.sampled_from(["pcre", "glob"]))
def test_pattern_matching_time_is_bounded(pieces: list[str], matcher: str) -> None:
    began = time.process_time()
    try:
        is_for(LONG_NODE, command("".join(pieces) + "b", matcher))
    except MalformedMessage as exc:
        assert exc.reason
    assert time.process_time() - began < 5  # unbounded, it could take years
