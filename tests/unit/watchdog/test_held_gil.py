"""C code that holds the GIL is named while it does so, and a process that was stopped lives on."""

from __future__ import annotations

import pytest

from tests.support.greenproc import run_patched
from tests.support.programs import load_program

in_both = pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])


@in_both
def test_c_code_that_holds_the_gil_is_named_while_it_does(pool: str) -> None:
    printed = run_patched(pool, load_program("held_interpreter/gil_held"))
    named, half, _ = printed.partition("more than half is over")
    assert "in hold" in named and half, printed
    assert printed.count("Stack (most recent call first)") == 1


@in_both
def test_a_process_that_is_stopped_and_goes_on_writes_the_stack_of_its_loop_only(pool: str) -> None:
    """Stacks of threads that run meanwhile cannot be read: that crashed one process in a few."""
    printed = run_patched(pool, load_program("held_interpreter/stopped_with_threads"))
    assert "it lives" in printed
    assert printed.count("Stack (most recent call first)") >= 1
    assert "Thread 0x" not in printed


@in_both
def test_a_process_that_was_stopped_was_not_held(pool: str) -> None:
    """Nor one that was frozen with its container, of which no signal tells."""
    printed = run_patched(pool, load_program("held_interpreter/stopped"))
    before, stopped, after = printed.partition("it was only stopped")
    assert stopped and "it was held" not in before, printed
    assert "it was held" in after


@in_both
def test_c_code_is_named_in_time_after_an_idle_time(pool: str) -> None:
    printed = run_patched(pool, load_program("held_interpreter/after_idle"))
    assert "in hold" in printed


@in_both
def test_without_a_timer_the_worker_starts_all_the_same(pool: str) -> None:
    no_timers = "import resource; resource.setrlimit(resource.RLIMIT_SIGPENDING, (0, 0))\n"
    printed = run_patched(pool, no_timers + load_program("held_interpreter/no_timer"))
    assert "will not be reported" in printed
