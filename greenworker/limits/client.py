"""Calls the limits store in a thread of its own, and renews the leases of what this worker holds there.

Claims that gather during one call are sent together with the next, so that a thousand tasks that start at the same
moment need few calls. A failed call is not repeated: whoever still needs the answer has to ask again. If leases cannot
be renewed, the places are free when they run out.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, TypeVar

from greenworker.base.threads import QueueThread
from greenworker.errors import LimitStoreError, StateFolderError
from greenworker.limits.store import NEVER, Answer, Claim, LimitStore

logger = logging.getLogger(__name__)

Result = TypeVar("Result")

STOP_TIMEOUT = 5.0
ANSWER_TIMEOUT = 20.0  # seconds; more than two calls can take, for one may be running
RENEWALS = 12  # per lease_timeout
BATCH = 200  # claims in one call


@dataclass(frozen=True, slots=True, eq=False)
class _Wish:
    """A request to take a place, or to give it back if ``mark`` (of its side queue) is set."""

    claim: Claim
    mark: str | None
    answer: Future[Any]


class LimitCalls:
    """Any greenlet or thread may use it. Only ``start``, ``stop`` and ``wait`` wait for something."""

    def __init__(self, store: LimitStore, lease_timeout: float) -> None:
        """``lease_timeout``: seconds after which everything that a killed worker held is free."""
        self.store = store  # used by the jobs given to ``call``
        self.lease_timeout = lease_timeout
        self._renew_interval = lease_timeout / RENEWALS
        self._held: set[Claim] = set()
        # A batch ends with the first function in it, so that claims do not wait for many of these.
        self._thread = QueueThread("limits", self._work, most=BATCH, weigh=callable, upkeep=self._upkeep)
        self._away = False  # the last call has failed

    def start(self) -> None:
        """Raises StateFolderError or LimitStoreError for a file that cannot be used."""
        self.store.start()
        self._thread.start()

    def stop(self) -> None:
        """Make the waiting calls, for a few seconds at most, and end the thread."""
        self._thread.stop(STOP_TIMEOUT)
        self.store.close()

    def take(self, claim: Claim) -> Future[Answer]:
        """Claim a place."""
        return self._wish(claim, None)

    def give(self, claim: Claim, mark: str = NEVER) -> Future[str | None]:
        """Give a place back. The future has what LimitStore.give returns."""
        return self._wish(claim, mark)

    def call(self, job: Callable[[], None]) -> None:
        """Run ``job``, which may call the store, in the thread."""
        self._thread.put(job)

    def hold(self, claim: Claim) -> None:
        """Renew the lease of this place from now on."""
        self._held.add(claim)

    def let_go(self, claim: Claim) -> None:
        """Stop renewing it. Harmless twice."""
        self._held.discard(claim)

    def holds(self, claim: Claim) -> bool:
        """Whether it is still ours: if the store was away or has lost its data, others may have got the place."""
        return claim in self._held

    @staticmethod
    def wait(answer: Future[Result]) -> Result:
        """Wait for an answer. Raises LimitStoreError if there is none."""
        try:
            return answer.result(ANSWER_TIMEOUT)
        except (TimeoutError, StateFolderError) as exc:
            raise LimitStoreError(str(exc) or f"limits: no answer within {ANSWER_TIMEOUT:g} s") from exc

    # --- the thread ---------------------------------------------------------------------------------------------

    def _wish(self, claim: Claim, mark: str | None) -> Future[Any]:
        wish = _Wish(claim, mark, Future())
        self._thread.put(wish)
        return wish.answer

    def _upkeep(self) -> float:
        if self._held:
            self._run(self._renew)
        return self._renew_interval

    def _work(self, batch: Sequence[_Wish | Callable[[], None]]) -> Sequence[Any]:
        self._fulfil([each for each in batch if isinstance(each, _Wish)])
        if not isinstance(batch[-1], _Wish):
            self._run(batch[-1])
        return ()

    def _renew(self) -> None:
        claims = list(self._held)
        for claim, held in zip(claims, self.store.renew(claims), strict=True):
            if not held:
                self.let_go(claim)

    def _fulfil(self, wishes: Sequence[_Wish]) -> None:
        """Send them in two calls. Places are given back first, since that makes room for those to be taken."""
        gives = [(wish.claim, wish.mark) for wish in wishes if wish.mark is not None]
        if gives:
            self._tell([wish for wish in wishes if wish.mark is not None], lambda: self.store.give(gives))
        takes = [wish for wish in wishes if wish.mark is None]
        if takes:
            self._tell(takes, lambda: self.store.take([wish.claim for wish in takes]))

    def _tell(self, wishes: Sequence[_Wish], call: Callable[[], Sequence[Any]]) -> None:
        try:
            answers = call()
        except Exception as exc:  # whatever it is, it has to be raised to those who wait
            self._note(exc)
            for wish in wishes:
                wish.answer.set_exception(exc)
            return
        self._note(None)
        for wish, answer in zip(wishes, answers, strict=True):
            wish.answer.set_result(answer)

    def _run(self, job: Callable[[], None]) -> None:
        try:
            job()
            self._note(None)
        except (LimitStoreError, StateFolderError) as exc:
            self._note(exc)
        except Exception:  # a fault of one call must not end the thread for all
            logger.exception("A call to the limits store failed")

    def _note(self, exc: Exception | None) -> None:
        """Log when the store stops working, and when it works again. ``exc`` is the last call's error, if any."""
        if exc is not None and not self._away:
            logger.warning("The store of shared limits cannot be used, tasks that have any wait: %s", exc)
        elif exc is None and self._away:
            logger.warning("The store of shared limits can be used again")
        self._away = exc is not None
