"""Settles the tasks that dead worker processes of this app have left behind."""

from __future__ import annotations

import logging
import os
import zlib
from contextlib import closing
from typing import TYPE_CHECKING, Any

from greenworker.app.context import CURRENT
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Replacer
from greenworker.broker.source import Source
from greenworker.broker.virtual import decode_message, envelope_of
from greenworker.consumer.strategy import resolve
from greenworker.errors import ResultsError, StateFolderError, WorkerLostError
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.inflight import (
    ACK_STORED,
    BODY_RETURNED,
    RETRY_SENT,
    SESSION,
    STARTED,
    SUCCEEDED,
    InflightEntry,
    InflightFile,
)
from greenworker.execution.outcome import Failed, Ignored
from greenworker.execution.request import Move, Request
from greenworker.execution.settlement import RESULT_LOST, Settler, log_unsent_links
from greenworker.pool.base import Pool, Run
from greenworker.pool.slots import SlotPool, ThreadPool
from greenworker.protocol.message import Limits, as_sent, decode_task
from greenworker.settings.secrets import mask_url
from greenworker.settings.state import state_directory

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

MAX_REPORTS = 3  # attempts to report one lost task; its errback may be what crashes the process
REPORT_SLOTS = 8  # the most reports at a time


class DeadChannel:
    """The channel of a dead process's deliveries."""

    closed = True

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        """Never called, since these deliveries are all acked."""


def inflight_key(worker: WorkController) -> str:
    """Return the key shared by workers that may recover each other's tasks. Node names change on every recycle."""
    app, broker = worker.app, worker.settings.broker
    parts = (
        os.geteuid(),
        app.name,
        app.project and app.project.name,
        broker.global_keyprefix,
        *map(mask_url, broker.url),
    )
    return f"{zlib.crc32(ascii(parts).encode()):08x}"


class Recovery:
    """Recovers orphaned tasks. The consumer loop calls ``run`` after each connect and when another worker exits.

    It cleans up after dead worker processes of this app, using the in-flight files that they left behind. Their unacked
    messages are released without waiting for the lease to expire. Each early-acked task fails with WorkerLostError,
    unless it certainly never started, in which case its message is republished. A task that had succeeded only
    gets that error as its result, because an errback or a second run would undo or repeat its work. One
    that had sent its retry is not failed, because the retry carries its work on.

    The reports have slots of their own, because each may wait minutes for a result backend that is down.
    """

    def __init__(self, worker: WorkController, executor: TaskExecutor, settler: Settler, replacer: Replacer) -> None:
        self._worker = worker
        self._executor = executor
        self._settler = settler
        self._replacer = replacer

    def run(self, source: Source) -> None:
        """Process all orphaned files. May raise ConnectionLostError."""
        with closing(self._start_pool()) as pool:  # its slots exit after the last report
            sessions = self._settle_orphans(source, pool)
        for session in sessions:
            source.release(session)

    def _start_pool(self) -> Pool:
        worker = self._worker
        pool_class = SlotPool if worker.capabilities.green else ThreadPool
        pool = pool_class(worker.backend.make_runner(), min(worker.pool.size, REPORT_SLOTS), worker.capabilities)
        pool.start()
        return pool

    def _settle_orphans(self, source: Source, pool: Pool) -> list[Any]:
        """Requeue the tasks or submit their reports to ``pool``. Return the broker sessions of the dead processes."""
        sessions = []
        for file in InflightFile.orphans(state_directory(self._worker.settings), inflight_key(self._worker)):
            for entry, state, value in file.entries():
                if state == SESSION:
                    sessions.append(value)
                    entry.remove()
                    continue
                task_id, name, *message = value
                try:
                    delivery = _delivery(source, *message)
                    if state == ACK_STORED and file.same_boot:
                        logger.warning("Task %s[%s] is requeued: its process died before it started", name, task_id)
                        self._requeue(delivery, entry)
                    elif state == RETRY_SENT:
                        logger.warning(
                            "Task %s[%s] had sent its retry or replacement before its process died", name, task_id
                        )
                        entry.remove()
                    elif state in (BODY_RETURNED, SUCCEEDED):
                        request = self._request(delivery, entry)
                        if state == BODY_RETURNED:
                            log_unsent_links(request)
                        pool.submit(self._report_lost_result, request)
                    else:
                        logger.error("Task %s[%s] is lost: it was acked early, and its process died", name, task_id)
                        self._fail(pool, delivery, entry, attempts=max(0, state - STARTED))
                except Exception as exc:  # the app or its settings may have changed since; carry on with the others
                    logger.error("Task %s[%s]: its failure cannot be stored: %r", name, task_id, exc)
                    entry.remove()
            file.close()
        return sessions

    def _requeue(self, delivery: Delivery, entry: InflightEntry) -> None:
        entry.mark(STARTED)  # after another crash, it may already be back on its queue
        outgoing = Outgoing(as_sent(delivery.envelope), delivery.queue)
        self._replacer.put(Replacement(delivery, outgoing), lambda _: entry.remove())

    def _fail(self, pool: Pool, delivery: Delivery, entry: InflightEntry, attempts: int) -> None:
        if attempts >= MAX_REPORTS:
            raise WorkerLostError(f"{attempts} more processes died while trying")
        request = self._request(delivery, entry)
        request.stopping = Failed(WorkerLostError("Worker exited prematurely: its process died."), "")
        pool.submit(lambda run: self._report(run, STARTED + attempts + 1), request)

    def _request(self, delivery: Delivery, entry: InflightEntry) -> Request:
        worker, settings = self._worker, self._worker.settings
        message = decode_task(delivery.envelope, settings.broker.accept, Limits.of(settings.worker))
        task = worker.app.tasks[message.task]
        request_class = resolve(task.Request, task, "Request") if task.Request else Request
        request: Request = request_class(message, task, delivery, worker.clock.monotonic(), False)
        request.inflight, request.hostname = entry, worker.hostname
        worker.ledger.add(request)  # so that a redelivery after a lost ack does not run here
        return request

    def _report(self, run: Run, state: int) -> None:
        """Settle the request like any other that fails without running. Runs in a slot."""
        request: Request = run.subject
        if self._is_left_to_next_process(request):
            return
        assert request.inflight is not None
        request.inflight.mark(state)
        CURRENT.set(request)
        if self._has_result(request):
            logger.warning("Task %s has a stored result after all, which is kept. Check that its links ran", request)
            request.stopping = Ignored()
        request.move(Move.SUBMIT)
        self._executor.perform(run)

    def _report_lost_result(self, run: Run) -> None:
        """Settle a request that had succeeded. Runs in a slot."""
        request: Request = run.subject
        if self._is_left_to_next_process(request):
            return
        CURRENT.set(request)
        if not self._has_result(request):
            logger.error("Task %s succeeded, but its process exited before the result was stored", request)
            self._settler.store_lost_result(request, RESULT_LOST)
        request.stopping = Ignored()
        request.move(Move.SUBMIT)
        self._executor.perform(run)

    def _is_left_to_next_process(self, request: Request) -> bool:
        """Begin no report during a shutdown. Its entry stays in the in-flight file."""
        is_closing = self._worker.consumer.closing.is_set()
        if is_closing:
            self._worker.ledger.remove(request)
        return is_closing

    def _has_result(self, request: Request) -> bool:
        try:
            return not request.ignore_result and self._settler.recount(request.message)
        except (ResultsError, StateFolderError) as exc:
            logger.debug("Task %s is assumed to have no result: %s", request, exc)
            return False


def _delivery(source: Source, queue: str, exchange: str, routing_key: str, message: Any) -> Delivery:
    """Rebuild the acked delivery from an entry written by ``EarlyAcks``."""
    is_raw = isinstance(message, tuple)
    envelope = source.decode(*message) if is_raw else envelope_of(decode_message(message[0]), message[1])
    return Delivery("", queue, envelope, exchange, routing_key, False, DeadChannel(), Settlement.ACK)
