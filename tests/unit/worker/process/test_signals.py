"""Signals and the guardian: the shutdown mode for each signal, real signals, and a stuck main thread."""

from __future__ import annotations

import signal

import pytest

from greenworker.worker.process.signals import ShutdownMode, ShutdownSignals
from tests.support.greenproc import POOLS, run_patched
from tests.support.programs import load_program

pytestmark = [pytest.mark.every_environment, pytest.mark.quick_cases("gevent")]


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
def test_signal_sequence_maps_to_shutdown_modes(
    signals: list[signal.Signals], wishes: list[ShutdownMode | None]
) -> None:
    asked = ShutdownSignals()
    assert [asked.mode_for(signum) for signum in signals] == wishes


@pytest.mark.parametrize("pool", POOLS)
def test_listener_handles_signals_and_cleans_up(pool: str) -> None:
    run_patched(pool, load_program("signal_listener/listener"))


@pytest.mark.parametrize("pool", POOLS)
def test_listener_survives_failing_action(pool: str) -> None:
    run_patched(pool, load_program("signal_listener/failing_action"))


@pytest.mark.parametrize("pool", POOLS)
def test_guardian_exits_process_whose_main_thread_never_yields(pool: str) -> None:
    printed = run_patched(
        pool,
        load_program("signal_listener/stuck_main_thread"),
        timeout=20,
    )
    assert printed == "75 def_stuck"


@pytest.mark.parametrize("pool", POOLS)
def test_earliest_deadline_wins(pool: str) -> None:
    printed = run_patched(
        pool,
        load_program("signal_listener/earlier_deadline"),
        timeout=20,
    )
    assert printed == "3 def_stuck"


def test_final_message_shows_stuck_code_without_logging_lock() -> None:
    """Logging's lock is held by a green thread that cannot run: the guardian must not wait for it."""
    printed = run_patched(
        "gevent",
        load_program("signal_listener/last_words"),
        timeout=20,
    )
    assert '"level": "CRITICAL"' in printed
    assert "The main thread is at" in printed
    assert printed.endswith("exit 75")
