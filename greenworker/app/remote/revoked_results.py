"""Stores REVOKED for revoked tasks that wait on the broker, where a long countdown may keep them for days.

Rule: a task that a node holds is left to that node. It may be running, and then its caller must get its real result.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime

from greenworker.app.client import Client
from greenworker.base.threads import QueueThread, Yielder
from greenworker.errors import GreenworkerError, TaskRevokedError
from greenworker.protocol.results import READY_STATES, REVOKED, STARTED, ResultMeta
from greenworker.settings.urls import is_rpc

logger = logging.getLogger(__name__)

BATCH = 10_000  # tasks for each question to the nodes
FLUSH_TIMEOUT = 10.0  # seconds
# Stored as the traceback. It tells these results from those of skipped tasks, which ``unrevoke`` cannot bring back.
STILL_WAITING = "The task was revoked while it waited on the broker.\n"


class RevokedResults:
    """Updates the results in the background, because remote control must not wait for the result store."""

    def __init__(self, app: Client) -> None:
        self._app = app
        self._thread = QueueThread("revoked-results", self._update, max_batch=BATCH, persistent=False)
        self._is_revoked: dict[str, bool] = {}  # by id, for the queued tasks: what the latest command said

    def note(self, ids: Iterable[str], *, revoked: bool) -> None:
        """Queue tasks that were revoked, or whose revoke was undone."""
        url = self._app.settings.results.url
        if is_rpc(url) or not self._app.result_store.enabled:  # only a task's message has its reply address
            return
        for task_id in ids:
            self._is_revoked[task_id] = revoked
            self._thread.put(task_id)
        self._thread.start()

    def _update(self, ids: Sequence[str]) -> Sequence[str]:
        changes = {task_id: self._is_revoked.pop(task_id) for task_id in ids if task_id in self._is_revoked}
        try:
            self._forget([task_id for task_id, revoked in changes.items() if not revoked])
            self._store([task_id for task_id, revoked in changes.items() if revoked])
        except GreenworkerError as exc:  # not retried: each task gets its result when its message arrives
            logger.warning("Cannot update the state of %d revoked task(s) before they are due: %s", len(changes), exc)
        return ()

    def _store(self, ids: Sequence[str]) -> None:
        waiting = list(self._unfinished(ids))
        if not waiting:
            return
        replies = self._app.control.inspect().query_task(waiting) or {}
        held = {task_id for reply in replies.values() for task_id in reply}
        error = TaskRevokedError("revoked")
        for task_id in self._unfinished(waiting):  # again, since the replies took a second
            is_undone = self._is_revoked.get(task_id) is False
            if task_id not in held and not is_undone:
                meta = ResultMeta(task_id, REVOKED, error, STILL_WAITING, date_done=datetime.now(UTC))
                self._app.result_store.store(meta)
        self._app.result_store.flush(FLUSH_TIMEOUT)  # so that a following ``_forget`` finds them

    def _forget(self, ids: Sequence[str]) -> None:
        for task_id, meta in self._read(ids):
            if meta is not None and meta.traceback == STILL_WAITING:
                self._app.results.forget(task_id)

    def _unfinished(self, ids: Sequence[str]) -> Iterator[str]:
        return (task_id for task_id, meta in self._read(ids) if _may_be_waiting(meta))

    def _read(self, ids: Sequence[str]) -> Iterator[tuple[str, ResultMeta | None]]:
        yielder = Yielder()
        for task_id in ids:
            yielder.step()
            yield task_id, self._app.results.get(task_id)


def _may_be_waiting(meta: ResultMeta | None) -> bool:
    """A state of the project's own may be the progress of a workflow, whose last task has yet to be sent."""
    return meta is None or meta.status not in {STARTED, *READY_STATES}
