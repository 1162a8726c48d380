"""Stacks of other threads."""

from __future__ import annotations

import gc
import ssl
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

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


@pytest.mark.parametrize("enabled", [True, False])
def test_concurrent_stack_reads_preserve_gc_state(enabled: bool) -> None:
    main, interval = threading.get_ident(), sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    (gc.enable if enabled else gc.disable)()
    try:
        with ThreadPoolExecutor(4) as threads:
            assert all(threads.map(lambda _: all(thread_stack(main) for _ in range(2_000)), range(4)))
        assert gc.isenabled() is enabled
    finally:
        gc.enable()
        sys.setswitchinterval(interval)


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
