"""C code that holds the GIL is reported while it runs, and a suspended process survives the watchdog."""

from __future__ import annotations

import pytest

from tests.support import speed
from tests.support.greenproc import run_patched
from tests.support.programs import load_program

in_both = pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])


@in_both
def test_c_code_holding_gil_is_reported_while_it_runs(pool: str) -> None:
    printed = run_patched(pool, load_program("held_interpreter/gil_held"))
    named, half, _ = printed.partition("more than half is over")
    assert "in hold" in named and half, printed
    assert printed.count("Stack (most recent call first)") == 1


@in_both
def test_resumed_process_dumps_only_the_loop_stack(pool: str) -> None:
    """Reading the stacks of running threads is unsafe and can crash the process."""
    printed = run_patched(pool, load_program("held_interpreter/stopped_with_threads"))
    assert "it lives" in printed
    assert printed.count("Stack (most recent call first)") >= 1
    assert "Thread 0x" not in printed


@in_both
def test_suspended_process_is_not_reported_as_holding_gil(pool: str) -> None:
    """The same goes for a process frozen with its container, which receives no signal."""
    printed = run_patched(pool, load_program("held_interpreter/stopped"))
    before, stopped, after = printed.partition("it was only stopped")
    assert stopped and "it was held" not in before, printed
    if "it was held" not in after:
        assert "it was starved" in after, printed
        speed.miss("computing looked like being suspended, as it does with less than a tenth of a core")


@in_both
def test_c_code_is_reported_promptly_after_idle_period(pool: str) -> None:
    printed = run_patched(pool, load_program("held_interpreter/after_idle"))
    assert "in hold" in printed


@in_both
def test_worker_starts_when_timer_cannot_be_created(pool: str) -> None:
    no_timers = "import resource; resource.setrlimit(resource.RLIMIT_SIGPENDING, (0, 0))\n"
    printed = run_patched(pool, no_timers + load_program("held_interpreter/no_timer"))
    assert "will not be reported" in printed
