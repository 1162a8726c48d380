"""How late the green loop of this process is.

A call ("beat") is due every 0.1 s, and the delay of each is recorded. The worker's timer makes these
calls, so ETAs, time limits and heartbeats are late by as much. After a second without work beats come only every two
seconds: then there is little that could block the loop, and nobody whom it would harm.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice

from greenworker.base.clock import Clock, Timer, TimerEntry

BEAT_INTERVAL = 0.1  # seconds
IDLE_INTERVAL = 2.0  # seconds; ten beats a second would cost an idle worker more than everything else it does
IDLE_AFTER = 1.0  # seconds without work; the first task after that starts 0.2 ms later, for all that is woken with it
WINDOW = 60.0  # seconds for which delays are remembered


class Lag:
    """The delays of the last minute's beats. Written by the timer's greenlet; anybody may read them.

    ``due`` is when the next beat should come (monotonic). While that is in the past, something blocks the loop.
    """

    def __init__(
        self,
        timer: Timer,
        clock: Clock,
        on_beat: Callable[[], None] = lambda: None,
        busy: Callable[[], bool] = lambda: True,
        on_idle: Callable[[], None] = lambda: None,
    ) -> None:
        """``on_beat`` and ``busy`` are called at every beat, in the timer's greenlet. ``busy`` returns if there was
        work since the last one.

        ``on_idle`` is called whenever the next beat comes later than usual: call ``hurry`` at the next work.
        """
        self.due = float("inf")
        self._timer = timer
        self._clock = clock
        self._on_beat = on_beat
        self._busy = busy
        self._on_idle = on_idle
        self._worked_at = 0.0  # monotonic; when there was work last, as far as known
        self._stands_for = 1  # how many beats the next one counts as: more than one after an idle time
        self._late: deque[float] = deque(maxlen=round(WINDOW / BEAT_INTERVAL))
        self._beating = False
        self._entry: TimerEntry | None = None

    def start(self) -> None:
        """Begin to measure. Harmless twice."""
        if not self._beating:
            self._beating = True
            self._plan(self._clock.monotonic() + BEAT_INTERVAL)

    def stop(self) -> None:
        """Stop measuring. Harmless before ``start``, and twice."""
        self._beating = False
        self.due = float("inf")
        if self._entry is not None:
            self._entry.cancel()

    def hurry(self) -> None:
        """There is work again. To be called in the loop's thread."""
        self._worked_at = self._clock.monotonic()
        due = self._worked_at + BEAT_INTERVAL
        if self._beating and self._entry is not None and due < self.due:
            self._entry.cancel()
            self._stands_for = 1
            self._plan(due)

    def late(self, seconds: float = WINDOW) -> list[float]:
        """The delays in seconds of the beats of the last ``seconds``, the newest first."""
        return list(islice(reversed(list(self._late)), round(seconds / BEAT_INTERVAL)))

    def _beat(self) -> None:
        if not self._beating:
            return  # stopped while this call was on its way
        now = self._clock.monotonic()
        # Count the beats that were missed, too. Otherwise a loop that was blocked for a second would show as a single
        # late beat among many good ones.
        due = max(self.due, now - WINDOW)
        while due <= now:
            self._late.extend([now - due] * self._stands_for)
            self._stands_for = 1
            due += BEAT_INTERVAL
        if self._busy():
            self._worked_at = now
        elif now - self._worked_at >= IDLE_AFTER:
            self._stands_for = round(IDLE_INTERVAL / BEAT_INTERVAL)
            due += IDLE_INTERVAL - BEAT_INTERVAL
            self._on_idle()
        self._plan(due)
        self._on_beat()

    def _plan(self, due: float) -> None:
        self.due = due
        self._entry = self._timer.call_at(due, self._beat)


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that at least ``share`` (0 to 1) of ``values`` do not exceed; 0.0 if there are no values."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0
