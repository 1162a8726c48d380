"""Makes a worker log shared state: add ``-I greenworker.watch.celery_worker`` to Celery's command line, or to ours."""

from __future__ import annotations

import logging
import os
from typing import Any

from celery import signals as celery_signals

from greenworker import signals
from greenworker.watch.celery_runs import CeleryWatch
from greenworker.watch.shared_state.examination import EXAMINED_RUNS, Examination
from greenworker.watch.shared_state.hazards import Hazard

logger = logging.getLogger(__name__)


class WorkerWatch(CeleryWatch):
    """Logs what it finds in each process. Even good news is a warning, because Celery hides lower levels by default."""

    def __init__(self) -> None:
        super().__init__(in_tests=False)
        self._greenworker_pid: int | None = None  # None in Celery's worker
        self._has_met_threads = False
        celery_signals.worker_ready.connect(self._on_ready, weak=False)
        # Only greenworker's worker sends these two.
        signals.worker_init.connect(self._on_greenworker_init, weak=False)
        signals.worker_process_init.connect(self._on_greenworker_process_init, weak=False)

    def on_finding(self, hazard: Hazard) -> None:
        cure = hazard.cure(has_settings=self._greenworker_pid is not None)
        logger.warning("Task %s. To run it in green threads, %s", hazard.text, cure)

    def on_examined(self, task: str, examination: Examination) -> None:
        if examination.is_complete:
            logger.warning("Task %s has been examined: no shared state was found in %d runs", task, examination.runs)
            return
        logger.warning(
            "Task %s could not be examined: that takes %d successful runs, the last of which leaves no doubt, and %d "
            "of its first %d have succeeded. Send it calls that succeed, turn off any profiler, and restart the worker",
            task,
            EXAMINED_RUNS,
            examination.successes,
            examination.runs,
        )

    def on_run_in_thread(self, task: str) -> None:
        if self._has_met_threads:
            return
        self._has_met_threads = True
        logger.warning(
            "Task %s runs outside the main thread, where only assignments are watched, and no examination is "
            "completed. To examine tasks in full, use the pool prefork or solo",
            task,
        )

    def _on_ready(self, **_: Any) -> None:
        """Say why nothing is watched. At import, logging is not set up yet."""
        if self.warning:
            logger.warning("%s", self.warning)

    def _on_greenworker_init(self, sender: Any, **_: Any) -> None:
        self._greenworker_pid = os.getpid()
        self.shared_places = sender.settings.worker.shared_places
        if sender.settings.celery_pool is None:
            logger.warning("No task is examined for shared state: that needs a Celery app, and this project has none")

    def _on_greenworker_process_init(self, **_: Any) -> None:
        """Stay out of green runs. The worker's own process sends this signal only if it has green tasks."""
        if os.getpid() != self._greenworker_pid:
            return
        self.disconnect()  # The children keep their receivers, because their fork server has already started.
        logger.warning(
            "This worker's green tasks are not examined for shared state. To examine one, give it isolation = process"
        )


WorkerWatch()
