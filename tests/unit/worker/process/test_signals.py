"""Signals and the guardian: what each asks for; real signals, and a main thread that is stuck, in a subprocess."""

from __future__ import annotations

import signal

import pytest

from greenworker.worker.process.signals import ShutdownMode, ShutdownSignals
from tests.support.greenproc import POOLS, run_patched
from tests.support.programs import load_program

TERM, INT, QUIT = signal.SIGTERM, signal.SIGINT, signal.SIGQUIT
WARM, COLD = ShutdownMode.WARM, ShutdownMode.COLD


@pytest.mark.parametrize(
    ("signals", "wishes"),
    [
        ([TERM], [WARM]),
        ([TERM, TERM, TERM], [WARM, WARM, WARM]),
        ([INT], [WARM]),
        ([INT, INT, INT], [WARM, COLD, COLD]),
        ([TERM, INT], [WARM, WARM]),
        ([TERM, INT, INT], [WARM, WARM, COLD]),
        ([QUIT], [COLD]),
        ([INT, TERM, QUIT], [WARM, WARM, COLD]),
        ([signal.SIGUSR1], [None]),
    ],
)
def test_what_each_signal_asks_for(signals: list[signal.Signals], wishes: list[ShutdownMode | None]) -> None:
    asked = ShutdownSignals()
    assert [asked.mode_for(signum) for signum in signals] == wishes


@pytest.mark.parametrize("pool", POOLS)
def test_listener_acts_on_its_signals_and_leaves_nothing(pool: str) -> None:
    run_patched(pool, load_program("signal_listener/listener"))


@pytest.mark.parametrize("pool", POOLS)
def test_action_that_fails_does_not_end_the_listener(pool: str) -> None:
    run_patched(pool, load_program("signal_listener/failing_action"))


@pytest.mark.parametrize("pool", POOLS)
def test_guardian_ends_a_process_whose_main_thread_never_yields(pool: str) -> None:
    printed = run_patched(
        pool,
        load_program("signal_listener/stuck_main_thread"),
        timeout=20,
    )
    assert printed == "75 def_stuck"


@pytest.mark.parametrize("pool", POOLS)
def test_deadline_that_is_brought_forward_counts_and_a_later_one_does_not(pool: str) -> None:
    printed = run_patched(
        pool,
        load_program("signal_listener/earlier_deadline"),
        timeout=20,
    )
    assert printed == "3 def_stuck"


def test_last_words_name_the_culprit_and_need_no_lock() -> None:
    """Logging's lock is held by a green thread that cannot run: the guardian must not wait for it."""
    printed = run_patched(
        "gevent",
        load_program("signal_listener/last_words"),
        timeout=20,
    )
    assert '"level": "CRITICAL"' in printed
    assert "The main thread is at" in printed
    assert printed.endswith("exit 75")
