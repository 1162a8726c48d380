"""Records signals that arrive during startup, until the worker can act on them (worker/process/signals.py).

By default each of them would kill the process with nothing in the log. A worker that restarts itself is especially
exposed, because one HUP is often followed by another.

This runs before patching, so it imports nothing that touches sockets or threads.
"""

from __future__ import annotations

import os
import signal
from types import FrameType

# Sent by timers, profilers and operators. The other fatal signals are either meant to kill or indicate a crash.
HARMLESS_SIGNALS = (signal.SIGUSR2, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGPOLL)
SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
DEFERRED_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, *HARMLESS_SIGNALS)


class EarlySignals:
    """The signal handler used until the worker installs its own. It records signals in ``received``."""

    def __init__(self) -> None:
        self.received: set[int] = set()

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        self.received.add(signum)


def record_early_signals() -> None:
    """Start recording signals. Signals that were ignored when the process started (``nohup``) stay ignored."""
    handler = EarlySignals()
    for signum in DEFERRED_SIGNALS:
        if signal.getsignal(signum) is signal.SIG_DFL and not (signum is signal.SIGHUP and on_terminal()):
            signal.signal(signum, handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, DEFERRED_SIGNALS)


def forget_early_signals() -> None:
    """Forget the signals recorded so far. In a forked process, they were meant for another."""
    for handler in map(signal.getsignal, DEFERRED_SIGNALS):
        if isinstance(handler, EarlySignals):
            handler.received.clear()


def block_signals() -> None:
    """Block these signals across an exec, until the new program calls ``record_early_signals``."""
    signal.pthread_sigmask(signal.SIG_BLOCK, DEFERRED_SIGNALS)


def term_means_quit() -> bool:
    """Return whether TERM should shut down like QUIT, which Celery's users request with an environment variable."""
    return os.environ.get("REMAP_SIGTERM") == "SIGQUIT"


def on_terminal() -> bool:
    """Return True if the process has a controlling terminal, in which case HUP means that the terminal closed."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True
