"""Tracebacks of huge exceptions are truncated and formatted quickly; all others match Python's."""

from __future__ import annotations

import sys
import time
import traceback
from collections.abc import Callable
from typing import Any

import pytest

from greenworker.protocol.display import MAX_REPR_CHARS, bounded_repr
from greenworker.protocol.results import MAX_ARGUMENT_CHARS, encode_exception
from greenworker.protocol.tracebacks import MAX_TRACEBACK_CHARS, traceback_text
from tests.support import speed

LONG = "z" * 20_000_000
QUICK = 0.5  # seconds; without the limits each case takes several times as long


def raised(call: Callable[[], Any]) -> BaseException:
    try:
        call()
    except BaseException as exc:
        return exc
    raise AssertionError("nothing was raised")


def throw(exc: BaseException, cause: BaseException | None = None) -> None:
    raise exc from cause


def chained(length: int) -> BaseException:
    exc: BaseException = ValueError("the first cause")
    for number in range(length):
        exc = raised(lambda exc=exc, number=number: throw(KeyError(number), exc))  # type: ignore[misc]
    return exc


def recursion() -> BaseException:
    def deeper(left: int) -> None:
        if not left:
            raise ValueError("at the bottom")
        deeper(left - 1)

    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(60_000)
    try:
        return raised(lambda: deeper(20_000))
    finally:
        sys.setrecursionlimit(limit)


class HostileError(Exception):
    def __str__(self) -> str:
        raise SystemExit("no str")

    __repr__ = __str__


ENDLESS: dict[str, tuple[Callable[[], BaseException], list[str]]] = {
    "message": (
        lambda: raised(lambda: throw(ValueError(LONG))),
        ["ValueError: zzz", "19,990,013 characters omitted"],
    ),
    "frames": (recursion, ["in deeper", "outer frames omitted", "ValueError: at the bottom"]),
    "causes": (lambda: chained(3_000), ["KeyError: 2999", "earlier causes omitted"]),
    "group": (
        lambda: raised(lambda: throw(ExceptionGroup("many", [ValueError(number) for number in range(3_000)]))),
        ["ExceptionGroup: many (3000 sub-exceptions)", "| ValueError: 0", "and 2985 more exceptions"],
    ),
    "hostile": (
        lambda: raised(lambda: throw(HostileError())),
        ["HostileError: <exception str() failed>"],
    ),
}


@pytest.mark.parametrize("kind", ENDLESS)
def test_huge_exception_is_formatted_briefly_and_quickly(kind: str) -> None:
    make, words = ENDLESS[kind]
    exc = make()
    began = time.process_time()
    text = traceback_text(exc, exc.__traceback__)
    stored = encode_exception(exc)
    shown = bounded_repr(exc)
    took = time.process_time() - began
    assert [each for each in words if each not in text] == []
    assert len(text) <= MAX_TRACEBACK_CHARS + 100
    assert all(len(str(arg)) < MAX_ARGUMENT_CHARS + 100 for arg in stored["exc_message"])
    assert len(shown) < MAX_REPR_CHARS + 100
    speed.at_most(took, QUICK, "CPU seconds")


@pytest.mark.parametrize(
    "exc",
    [
        raised(lambda: throw(ValueError("plain"))),
        raised(lambda: compile("x = (", "here.py", "exec")),
        chained(3),
        raised(lambda: throw(ExceptionGroup("two", [ValueError(1), chained(1)]))),
        ValueError("never raised"),
    ],
    ids=["plain", "syntax", "causes", "group", "not raised"],
)
def test_ordinary_traceback_matches_python(exc: BaseException) -> None:
    assert traceback_text(exc, exc.__traceback__) == "".join(traceback.format_exception(exc))


def test_exception_repr_is_bounded() -> None:
    exc = ValueError([*range(1_000_000)])
    began = time.process_time()
    text = bounded_repr(exc)
    speed.at_most(time.process_time() - began, 0.1, "CPU seconds")
    assert text.startswith("ValueError([0, 1,") and "..." in text and len(text) < MAX_REPR_CHARS + 100
    for small in (ValueError("x", 2), KeyError()):
        assert bounded_repr(small) == repr(small)
