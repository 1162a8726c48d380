"""A worker that runs in a thread of the test process. It uses the real controller, but handles no OS signals."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Self

from greenworker.app.app import App
from greenworker.settings import Settings
from greenworker.settings.model import Origin
from greenworker.settings.shutdown import unattended_timeout
from greenworker.testing.coroutines import SessionRunner
from greenworker.testing.termination import TerminableTasks
from greenworker.worker.controller import WorkController
from greenworker.worker.engine import Engine
from greenworker.worker.process.signals import ShutdownMode
from greenworker.worker.shutdown import HANG_TIMEOUT
from greenworker.worker.steps import STEPS

START_TIMEOUT = 10.0
CONCURRENCY = 10
SHUTDOWN_TIMEOUT = 5.0  # seconds; short, so that a test with a hung task finishes quickly


def worker_settings(app: App, embedded: Settings) -> Settings:
    """Return ``embedded``, adjusted for a worker that consumes every queue named in the settings or by a task.

    Tasks run in plain threads, because the test process is not monkey-patched. Beat is disabled, because tests expect
    only the tasks that they send themselves.
    """
    named = [embedded.task.default_queue, *embedded.worker.queues, *embedded.queues]
    named += [route.queue for route in embedded.routes.values() if route.queue]
    named += [task.queue for task in app.tasks.values() if task.queue]
    worker = replace(
        embedded.worker,
        pool="threads",
        concurrency=CONCURRENCY,
        autoscale=None,
        queues=tuple(dict.fromkeys(named)),
        exclude_queues=(),
        shutdown_timeout=SHUTDOWN_TIMEOUT,
        reload=False,
    )
    origins = {**embedded.origins, ("worker", "shutdown_timeout"): Origin("override", "greenworker.testing")}
    return replace(embedded, worker=worker, beat=replace(embedded.beat, enabled=False), origins=origins)


class InProcessWorker:
    """A context manager that runs a worker within its ``with`` block.

    On exit it waits up to ``[worker] shutdown_timeout`` for running tasks.
    """

    def __init__(self, app: App, settings: Settings) -> None:
        """``settings`` must name a pool that needs no patching: threads or solo."""
        self.app = app
        self._settings = settings
        self._controller: WorkController | None = None
        self._ready = threading.Event()
        self._failure: BaseException | None = None  # written by the thread before it exits
        self._thread = threading.Thread(target=self._run, name="greenworker-in-process", daemon=True)

    def __repr__(self) -> str:
        return f"<InProcessWorker of {self.app.name}>"

    def __enter__(self) -> Self:
        self._thread.start()
        if not self._ready.wait(START_TIMEOUT) or self._failure is not None:
            self._stop()
            raise RuntimeError("the in-process worker did not start") from self._failure
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stop()
        if self._failure is not None:
            raise RuntimeError("the in-process worker failed") from self._failure

    def _run(self) -> None:
        try:
            engine = replace(self.app.engine or Engine(), coroutines=SessionRunner, running=TerminableTasks)
            # Created here, not in the test's thread: the broker's file must be opened by the thread that uses it.
            self._controller = WorkController(
                self.app, self._settings, STEPS, on_ready=lambda name: self._ready.set(), engine=engine
            )
            self._controller.work()
        except BaseException as exc:  # re-raised in the test's thread
            self._failure = exc
        finally:
            self._ready.set()

    def _stop(self) -> None:
        if self._controller is not None:
            self._controller.shutdown.request(ShutdownMode.WARM)
        self._thread.join(unattended_timeout(self._settings) + HANG_TIMEOUT)
        if self._thread.is_alive():
            raise RuntimeError("the in-process worker did not stop: a task from this test is still running")
