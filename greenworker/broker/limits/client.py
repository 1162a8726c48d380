"""Calls the limit store from a dedicated thread, and renews the leases that this worker holds there.

Claims that accumulate during one call are batched into the next, so a thousand tasks that start at once need only a few
calls. A failed call is not retried: a caller that still needs the result must ask again. If leases cannot be renewed,
their permits become free when they expire.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from greenworker.base.threads import QueueThread
from greenworker.broker.limits.store import NO_MARK, ClaimResult, LimitStore, PermitClaim
from greenworker.errors import LimitStoreError, StateFolderError

logger = logging.getLogger(__name__)


STOP_TIMEOUT = 5.0
REPLY_TIMEOUT = 20.0  # seconds; longer than two calls can take, since one may already be in progress
RENEWALS = 12  # per lease_timeout
BATCH = 200  # claims per call
RECOVERY_DELAY = 6.0  # seconds without an error until the store is probed; all callers have retried by then
PROBE = PermitClaim("probe", "reader", 1.0, permits=0)  # it stores nothing, but a read-only store refuses it


@dataclass(frozen=True, slots=True, eq=False)
class _PermitRequest:
    """A request to acquire a permit, or to release it if ``mark`` (its side queue's) is set."""

    claim: PermitClaim
    mark: str | None
    future: Future[Any]


class LimitClient:
    """Safe to use from any greenlet or thread. Only ``start``, ``stop`` and ``wait`` block."""

    def __init__(self, store: LimitStore, lease_timeout: float) -> None:
        """``lease_timeout`` is the number of seconds after which a killed worker's permits are free."""
        self.store = store  # used by the jobs passed to ``call``
        self.lease_timeout = lease_timeout
        self._renew_interval = lease_timeout / RENEWALS
        self._held: dict[PermitClaim, float] = {}  # with when each was granted; monotonic, like the next
        self._renewed_at = 0.0  # when the last successful renewal of all of them began
        # A batch ends at its first job, so that claims never wait behind many jobs.
        self._thread = QueueThread("limits", self._process, max_batch=BATCH, weigh=callable, maintenance=self._maintain)
        self._failed_at: float | None = None  # monotonic; None while the store is available

    def start(self) -> None:
        """Start the thread. Raises StateFolderError or LimitStoreError if the store's file is unusable."""
        self.store.start()
        self._thread.start()

    def stop(self) -> None:
        """Flush the pending calls, for a few seconds at most, and stop the thread."""
        self._thread.stop(STOP_TIMEOUT)
        self.store.close()

    def acquire(self, claim: PermitClaim) -> Future[ClaimResult]:
        """Claim a permit."""
        return self._submit(claim, None)

    def release(self, claim: PermitClaim, mark: str = NO_MARK) -> Future[str | None]:
        """Release a permit. The future resolves to the result of LimitStore.release."""
        return self._submit(claim, mark)

    def call(self, job: Callable[[], object]) -> None:
        """Run ``job``, which may call the store, in the thread."""
        self._thread.put(job)

    def start_renewing(self, claim: PermitClaim) -> None:
        """Start renewing this permit's lease."""
        self._held[claim] = time.monotonic()

    def stop_renewing(self, claim: PermitClaim) -> None:
        """Stop renewing the lease. Idempotent."""
        self._held.pop(claim, None)

    def holds(self, claim: PermitClaim) -> bool:
        """Return True if the permit is still ours. Others may take it during a store outage or after data loss."""
        return claim in self._held

    def is_in_doubt(self, claim: PermitClaim) -> bool:
        """Return whether half of a permit's lease has passed without a renewal, as in an outage of the store."""
        unconfirmed_for = time.monotonic() - max(self._held.get(claim, 0.0), self._renewed_at)
        return unconfirmed_for > claim.lease / 2

    @staticmethod
    def wait[Result](future: Future[Result]) -> Result:
        """Wait for a result. Raise LimitStoreError if none arrives."""
        try:
            return future.result(REPLY_TIMEOUT)
        except (TimeoutError, StateFolderError) as exc:
            raise LimitStoreError(str(exc) or f"limits: no answer within {REPLY_TIMEOUT:g} s") from exc

    # --- the thread ---------------------------------------------------------------------------------------------

    def _submit(self, claim: PermitClaim, mark: str | None) -> Future[Any]:
        request = _PermitRequest(claim, mark, Future())
        self._thread.put(request)
        return request.future

    def _maintain(self) -> float:
        if self._held:
            self._run(self._renew)
        if self._failed_at is not None and time.monotonic() >= self._failed_at + RECOVERY_DELAY:
            self._run(self._probe)
        return self._renew_interval

    def _process(self, batch: Sequence[_PermitRequest | Callable[[], object]]) -> Sequence[Any]:
        self._send([each for each in batch if isinstance(each, _PermitRequest)])
        if not isinstance(batch[-1], _PermitRequest):
            self._run(batch[-1])
        return ()

    def _renew(self) -> None:
        began = time.monotonic()
        claims = list(self._held)
        for claim, held in zip(claims, self.store.renew(claims), strict=True):
            if not held:
                self.stop_renewing(claim)
        self._renewed_at = began

    def _send(self, requests: Sequence[_PermitRequest]) -> None:
        """Send the requests in two calls: releases first, since they free permits for the claims."""
        releases = [(request.claim, request.mark) for request in requests if request.mark is not None]
        if releases:
            self._resolve(
                [request for request in requests if request.mark is not None], lambda: self.store.release(releases)
            )
        acquires = [request for request in requests if request.mark is None]
        if acquires:
            self._resolve(acquires, lambda: self.store.acquire([request.claim for request in acquires]))

    def _resolve(self, requests: Sequence[_PermitRequest], call: Callable[[], Sequence[Any]]) -> None:
        try:
            results = call()
        except Exception as exc:  # any error must reach the waiting callers
            self._on_error(exc)
            for request in requests:
                request.future.set_exception(exc)
            return
        for request, result in zip(requests, results, strict=True):
            request.future.set_result(result)

    def _run(self, job: Callable[[], object]) -> None:
        try:
            job()
        except (LimitStoreError, StateFolderError) as exc:
            self._on_error(exc)
        except Exception:  # a bug in one job must not kill the shared thread
            logger.exception("A call to the limit store failed")

    def _on_error(self, exc: Exception) -> None:
        if self._failed_at is None:
            logger.warning("The limit store is unavailable, so tasks with shared limits must wait: %s", exc)
        self._failed_at = time.monotonic()

    def _probe(self) -> None:
        """A job that succeeds proves nothing, since it may only have read the store, or not have called it at all."""
        self.store.acquire([PROBE])
        self._failed_at = None
        logger.warning("The limit store is available again")
