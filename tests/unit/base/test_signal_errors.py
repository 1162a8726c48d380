"""Code that tolerates its own errors must not swallow those of a task's signal handler."""

import signal

import pytest

from greenworker.integrations.calls.observer import guarded
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.tracers import Watch


def test_an_observer_swallows_its_own_error_but_not_that_of_a_handler() -> None:
    def cancel(signum, frame):
        raise RuntimeError("cancelled")

    previous = signal.signal(signal.SIGUSR2, cancel)
    try:
        assert guarded(lambda: cancel.missing)() is None
        with pytest.raises(RuntimeError, match="cancelled"):
            guarded(lambda: signal.raise_signal(signal.SIGUSR2))()
    finally:
        signal.signal(signal.SIGUSR2, previous)


def test_the_watch_passes_on_the_error_of_a_handler() -> None:
    def cancel(signum, frame):
        raise RuntimeError("cancelled")

    previous = signal.signal(signal.SIGUSR2, cancel)
    try:
        with pytest.raises(RuntimeError) as caught:
            signal.raise_signal(signal.SIGUSR2)
        with pytest.raises(RuntimeError, match="cancelled"):
            Watch(ProjectCode(()), lambda: None).on_bug(caught.value, "shop.export")
    finally:
        signal.signal(signal.SIGUSR2, previous)
