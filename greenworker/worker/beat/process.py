"""Runs a worker's beat in a child of the fork server, as Celery runs it in a process.

In a green thread, beat is late while tasks keep the event loop busy, and loses its lease while one blocks it.

The child writes a byte to a socket whenever it gains or loses the lead, and stops when the worker closes that socket.
"""

from __future__ import annotations

import asyncio
import logging
import operator
import socket
from contextlib import suppress

from greenworker.base.readable import wait_readable
from greenworker.base.threads import LoopThread
from greenworker.execution.isolation.children.fork_server import ForkServer, kill_group
from greenworker.worker.beat.scheduler import STOP_TIMEOUT, Scheduler, beat_store
from greenworker.worker.beat.timetable import periodic_tasks
from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 0.5  # seconds
RESTART_DELAY = 2.0  # seconds


def make_scheduler(worker: WorkController) -> Scheduler:
    """Return the scheduler of a worker that has ``-B``."""
    worker.app.begin_beat()
    return Scheduler(worker.app, beat_store(worker.app, create=True), worker.clock)


def serve_beat(worker: WorkController, descriptor: int) -> None:
    """Run beat in this child until the worker closes the other end of the socket ``descriptor``."""
    worker.app.use_worker(asyncio.run, lambda kind, fields: None, operator.call)
    worker.engine.handoff(worker.app).start_child(0)
    scheduler, leads = make_scheduler(worker), False
    scheduler.start()
    with socket.socket(fileno=descriptor) as channel:
        with suppress(ConnectionError):  # the worker has died
            while not wait_readable([channel], CHECK_INTERVAL):
                if leads != bool(scheduler.leads):
                    channel.send(bytes([leads := not leads]))
        scheduler.stop()
        worker.app.close()


class BeatProcess:
    """The worker's handle on that child, with the interface of a Scheduler. It replaces a child that dies."""

    def __init__(self, worker: WorkController, server: ForkServer, index: int) -> None:
        """Raise what a Scheduler would, so that the worker does not start with invalid settings."""
        beat_store(worker.app, create=True).close()
        self.tasks, _ = periodic_tasks(worker.app, worker.clock.utcnow())
        self.leads = False
        self._server, self._index = server, index
        self._restart_worker = worker.restart
        self._channel: socket.socket | None = None
        self._thread = LoopThread("beat-process", self._run)

    def start(self) -> None:
        """Start the child, without waiting for it."""
        self._thread.start()

    def close(self) -> None:
        """Have the child stop sending and exit. Does not block."""
        self._thread.stop(0.0)
        if (channel := self._channel) is not None:
            with suppress(OSError):  # the child has ended
                channel.shutdown(socket.SHUT_WR)

    def stop(self) -> None:
        """Like ``close``, but wait. Call it before the fork server stops, which kills its children. Idempotent."""
        self.close()
        self._thread.stop(STOP_TIMEOUT + CHECK_INTERVAL)

    def _run(self) -> None:
        while not self._thread.stopping:
            try:
                self._run_child()
            except OSError as exc:
                if self._server.failure is not None:  # only a new worker gets a new server
                    logger.error("Restarting the worker, because beat cannot run: %s", exc)
                    if not self._thread.pause(RESTART_DELAY):  # the next one may be unable to fork too
                        self._restart_worker()
                    return
                logger.error("Beat's process cannot be started: %s. Restart the worker if this lasts", exc)
            self._thread.pause(RESTART_DELAY)

    def _run_child(self) -> None:
        self._channel, theirs = socket.socketpair()
        with self._channel as channel:
            with theirs:
                pid = self._server.fork(self._index, theirs.fileno())
            if self._thread.stopping:  # ``close`` may have missed this socket
                channel.shutdown(socket.SHUT_WR)
            while state := channel.recv(1):
                self.leads = bool(state[0])
        self.leads = False
        if not self._thread.stopping:
            kill_group(pid)
            logger.error("Beat's process %d ended with exit code %d; starting another", pid, self._server.reap(pid))
