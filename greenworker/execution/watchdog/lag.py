"""Measures the lag of the green event loop.

A callback (a "beat") is scheduled every 0.1 s, and its delay is recorded. It runs on the worker's timer, so ETAs, time
limits and heartbeats are late by the same amount. After a second without work, beats slow down to one every two
seconds: little can block an idle loop, and a block would do no harm.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice

from greenworker.base.clock import Clock, Timer, TimerEntry

BEAT_INTERVAL = 0.1  # seconds
IDLE_INTERVAL = 2.0  # seconds; ten beats per second would be most of an idle worker's CPU use
IDLE_AFTER = 1.0  # seconds without work; the next task then starts 0.2 ms later, because it wakes the watchdog
WINDOW = 60.0  # seconds of history


class Lag:
    """The delays of the last minute's beats. The timer's greenlet writes them; any thread may read them.

    ``due`` is the monotonic time of the next beat. While it is in the past, the loop is blocked.
    """

    def __init__(
        self,
        timer: Timer,
        clock: Clock,
        on_beat: Callable[[], None] = lambda: None,
        busy: Callable[[], bool] = lambda: True,
        on_idle: Callable[[], None] = lambda: None,
    ) -> None:
        """``on_beat`` and ``busy`` are called on every beat, in the timer's greenlet.

        ``busy`` returns whether there was work since the last beat. ``on_idle`` is called whenever the next beat is
        scheduled at the idle interval; call ``wake`` when work arrives after that.
        """
        self.due = float("inf")
        self._timer = timer
        self._clock = clock
        self._on_beat = on_beat
        self._busy = busy
        self._on_idle = on_idle
        self._worked_at = 0.0  # monotonic; the last time that work was seen
        # ``delays`` finds the last seconds by counting entries, so there must be one for each BEAT_INTERVAL. The beat
        # that ends an idle interval therefore adds as many as there would have been beats.
        self._entries_of_next_beat = 1
        self._delays: deque[float] = deque(maxlen=round(WINDOW / BEAT_INTERVAL))
        self._beating = False
        self._entry: TimerEntry | None = None

    def start(self) -> None:
        """Start measuring. Idempotent."""
        if not self._beating:
            self._beating = True
            self._schedule(self._clock.monotonic() + BEAT_INTERVAL)

    def stop(self) -> None:
        """Stop measuring. Idempotent, and safe before ``start``."""
        self._beating = False
        self.due = float("inf")
        if self._entry is not None:
            self._entry.cancel()

    def wake(self) -> None:
        """Return to the normal interval, because there is work. Call this in the loop's thread."""
        self._worked_at = self._clock.monotonic()
        due = self._worked_at + BEAT_INTERVAL
        if self._beating and self._entry is not None and due < self.due:
            self._entry.cancel()
            self._entries_of_next_beat = 1
            self._schedule(due)

    def delays(self, seconds: float = WINDOW) -> list[float]:
        """Return the delays, in seconds, of the beats in the last ``seconds``, newest first."""
        return list(islice(reversed(list(self._delays)), round(seconds / BEAT_INTERVAL)))

    def _beat(self) -> None:
        if not self._beating:
            return  # stopped while this call was pending
        now = self._clock.monotonic()
        # Count missed beats too. Otherwise a loop that was blocked for a second would show as a single late beat among
        # many punctual ones.
        due = max(self.due, now - WINDOW)
        while due <= now:
            self._delays.extend([now - due] * self._entries_of_next_beat)
            self._entries_of_next_beat = 1
            due += BEAT_INTERVAL
        if self._busy():
            self._worked_at = now
        elif now - self._worked_at >= IDLE_AFTER:
            self._entries_of_next_beat = round(IDLE_INTERVAL / BEAT_INTERVAL)
            due += IDLE_INTERVAL - BEAT_INTERVAL
            self._on_idle()
        self._schedule(due)
        self._on_beat()

    def _schedule(self, due: float) -> None:
        self.due = due
        self._entry = self._timer.call_at(due, self._beat)


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that at least ``share`` (0 to 1) of ``values`` do not exceed, or 0.0 if empty."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0
