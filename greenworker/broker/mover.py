"""Background publishing of the messages that are parked or handed back. Their tasks have not run, so it can give up.

Rules:

* A move that the broker refuses ends as Fate.REFUSED, and so do further moves to that queue for a while.
* RabbitMQ publishes what it was sent during an alarm once that is over, so a message that has been written cannot be
  taken back. Each batch therefore follows a probe, which waits out an alarm in its place. Only an alarm that begins
  within a batch keeps that batch waiting.
* The log says once that parking is suspended, and once that it works again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from greenworker.base.clock import backoff
from greenworker.broker.delivery import Envelope
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.broker.replacer import Addition, Fate, Replacer, ReplacerEntry, Route, as_replacement, is_lost
from greenworker.errors import RefusedError

logger = logging.getLogger(__name__)

RETRY_DELAY, RETRY_DELAY_MAX = 1.0, 30.0  # seconds until a queue that was refused is tried again
FORGET_AFTER = 60.0  # seconds for which nothing has tried that
BLOCKED_AFTER = 0.2  # seconds without an answer, before which ``Publisher.blocked`` may be about an earlier alarm
PROBE = Outgoing(Envelope(b"?", None, None, {}, {}), "greenworker.no-such-queue", mandatory=False)


@dataclass(slots=True)
class _Refusal:
    """A queue that the broker has refused. ``retry_at`` is monotonic."""

    delays: Iterator[float] = field(default_factory=lambda: backoff(RETRY_DELAY, RETRY_DELAY_MAX))
    retry_at: float = 0.0


class Mover(Replacer):
    """Thread-safe. It has a thread of its own, since a retry may keep the Replacer waiting for a whole alarm."""

    def __init__(self, publisher: Publisher, *, has_alarms: bool) -> None:
        super().__init__(publisher, name="mover")
        self._has_alarms = has_alarms
        self._unsent: dict[ReplacerEntry, bool] = {}  # whoever pops one decides its fate
        self._sent: set[ReplacerEntry] = set()  # the broker may have these
        self._refusals: dict[str, _Refusal] = {}  # by queue; written by the thread
        self._busy_since = math.inf  # monotonic
        self._is_suspended = False  # as last logged

    @property
    def is_busy(self) -> bool:
        """Whether any move has yet to end."""
        return bool(self._unsent or self._sent)

    @property
    def pending(self) -> int:
        """The number of moves that have yet to end."""
        return len(self._unsent) + len(self._sent)

    @property
    def is_blocked(self) -> bool:
        """Whether the thread is waiting out an alarm."""
        if not self._has_alarms or self._publisher.blocked is None:
            return False
        return time.monotonic() >= self._busy_since + BLOCKED_AFTER

    @property
    def stuck(self) -> int:
        """The number of moves that end only after the alarm."""
        return len(self._sent) if self._sent and self.is_blocked else 0

    def accepts(self, queue: str) -> bool:
        """Return whether a move to ``queue`` would be tried now."""
        refusal = self._refusals.get(queue)
        is_refused = refusal is not None and time.monotonic() < refusal.retry_at
        return not (is_refused or self.is_blocked)

    def check(self) -> None:
        """During an alarm, refuse the moves that have not been written. Call this regularly while it ``is_busy``."""
        if self.is_blocked:
            self._log_suspended("RabbitMQ has a memory or disk alarm")
            for entry in list(self._unsent):
                if self._unsent.pop(entry, False):
                    self._finish(entry, Fate.REFUSED)

    def _enqueue(self, entry: ReplacerEntry) -> None:
        if self.is_blocked:
            self._finish(entry, Fate.REFUSED)
        else:
            self._unsent[entry] = True
            super()._enqueue(entry)

    # --- in the thread ----------------------------------------------------------------------------------------------

    def _work(self, entries: Sequence[ReplacerEntry]) -> Sequence[ReplacerEntry]:
        self._busy_since = time.monotonic()
        try:
            unsent = [entry for entry in entries if entry in self._unsent]
            if self._has_alarms:
                self._probe([entry for entry in unsent if not is_lost(entry.replacement.delivery)])
            for entry in unsent:
                self._claim(entry)
            failed = super()._work([entry for entry in entries if entry in self._sent])
        finally:
            self._busy_since = math.inf
        self._forget_refusals()
        if self._is_suspended and not (failed or self._refusals):
            self._is_suspended = False
            logger.warning("Parking works again")
        return failed

    def _probe(self, entries: Sequence[ReplacerEntry]) -> None:
        """Wait out an alarm. If the broker cannot be reached, refuse the queues of those that it has not taken back."""
        entries = [entry for entry in entries if self.accepts(_queue_of(entry))]
        if not entries:
            return
        try:
            self._publisher.replace([as_replacement(Addition(entries[0].replacement.delivery, PROBE))])
        except Exception as exc:  # drivers raise many types during an outage
            for queue in {_queue_of(entry) for entry in entries if not is_lost(entry.replacement.delivery)}:
                self._refuse(queue, exc)

    def _claim(self, entry: ReplacerEntry) -> None:
        if not self._unsent.pop(entry, False):
            return
        if self.accepts(_queue_of(entry)):
            self._sent.add(entry)
        else:
            self._finish(entry, Fate.REFUSED)

    def _retry_later(self, route: Route, entries: Sequence[ReplacerEntry], refusal: RefusedError) -> None:
        self._refuse(_queue_of(entries[0]), refusal)
        for entry in entries:
            self._finish(entry, Fate.REFUSED)

    def _finish(self, entry: ReplacerEntry, fate: Fate) -> None:
        if fate is Fate.PUBLISHED:
            self._refusals.pop(_queue_of(entry), None)
        super()._finish(entry, fate)
        self._sent.discard(entry)

    def _refuse(self, queue: str, error: Exception) -> None:
        refusal = self._refusals.setdefault(queue, _Refusal())
        refusal.retry_at = time.monotonic() + next(refusal.delays)
        self._log_suspended(f"the broker refuses a message for queue {queue}: {error}")

    def _forget_refusals(self) -> None:
        before = time.monotonic() - FORGET_AFTER
        self._refusals = {queue: each for queue, each in self._refusals.items() if each.retry_at > before}

    def _log_suspended(self, reason: str) -> None:
        if not self._is_suspended:
            self._is_suspended = True
            logger.warning(
                "Parking is suspended, and with it the turns of fair, because %s. Until that is fixed, tasks wait in "
                "this worker and may delay those behind them. Their limits still hold",
                reason,
            )


def _queue_of(entry: ReplacerEntry) -> str:
    return entry.replacement.outgoing.routing_key
