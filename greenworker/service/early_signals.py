"""Signals that come while a worker starts: they are noted here until it can act on them (signals.py).

By default each of them would end the process without a word in the log. A worker that restarts itself is more exposed
to that than others: whoever sends it one HUP may well send another.

Imports nothing that touches sockets or threads, since this runs before patching.
"""

from __future__ import annotations

import os
import signal
from types import FrameType

# What comes from timers, profilers and operators. Others that end a process are meant to, or tell of a crash.
HARMLESS = (signal.SIGUSR2, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGPOLL)
END_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
KEPT = (signal.SIGHUP, signal.SIGUSR1, *HARMLESS)


class EarlySignals:
    """The handler of these signals until the worker has its own. ``came``: those that it has noted."""

    def __init__(self) -> None:
        self.came: set[int] = set()

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        self.came.add(signum)


def note_early_signals() -> None:
    """Note signals from now on. Those that the process was started with as ignored (``nohup``) stay so."""
    handler = EarlySignals()
    for signum in KEPT:
        if signal.getsignal(signum) is signal.SIG_DFL and not (signum is signal.SIGHUP and on_terminal()):
            signal.signal(signum, handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, KEPT)


def hold_signals() -> None:
    """Have these signals wait until the program that is about to replace this one calls ``note_early_signals``."""
    signal.pthread_sigmask(signal.SIG_BLOCK, KEPT)


def on_terminal() -> bool:
    """Whether the process belongs to a terminal, whose end a HUP would tell, wherever its output goes."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True
