"""Stacks of other threads."""

from __future__ import annotations

import ssl
import threading
import weakref

import pytest

from greenworker.execution.watchdog.preemption import find_request
from greenworker.green.stacks import blocking_hint, format_frame, thread_stack


def test_the_innermost_frame_is_first() -> None:
    there, done = threading.Event(), threading.Event()

    def outer() -> None:
        inner()

    def inner() -> None:
        there.set()
        done.wait(10.0)

    thread = threading.Thread(target=outer)
    thread.start()
    assert there.wait(10.0)
    names = [frame.f_code.co_name for frame in thread_stack(thread.ident or 0)]
    done.set()
    thread.join()
    assert names.index("inner") + 1 == names.index("outer")
    assert thread_stack(0) == []


def test_the_locals_of_a_task_are_not_kept_alive() -> None:
    def execute() -> None:  # named like a database cursor's method
        rows = set()
        reference = weakref.ref(rows)
        assert find_request(thread_stack(threading.get_ident())) is None
        del rows
        assert reference() is None

    execute()


def test_ssl_context_creation_gets_hint_to_share_client(monkeypatch: pytest.MonkeyPatch) -> None:
    places: list[str] = []

    def look(*_: object) -> None:
        places.extend(format_frame(frame) for frame in thread_stack(threading.get_ident()))

    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", look)
    ssl.create_default_context()
    [text] = [blocking_hint(place) for place in places if blocking_hint(place)]
    assert "share one HTTP client between tasks" in text
