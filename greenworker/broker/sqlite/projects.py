"""Routing of each project's tasks to its own workers, when several projects share one queue file.

Projects without broker settings share the user's embedded broker, so a worker also receives other projects' messages.
It moves each to a "side queue" that only that project's workers consume.

With one file for each project, commands that name no project would have to guess the file. The rules:

* A message is always on exactly one queue. Moving it updates its row in one transaction.
* A message whose sender has the task's code (protocol/claims.py) is run only by the sender's project, however long it
  has to wait. Two checkouts with the same code may have different databases.
* Any other message goes to a project that has the task, and to the sender's own if that is one of them.
* A task that no project has is rejected at once, as on every broker: its name is a typo.
"""

from __future__ import annotations

import logging
import os
import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from greenworker.base import units
from greenworker.base.records import record
from greenworker.base.threads import yield_to_hub
from greenworker.broker.source import ProjectInfo
from greenworker.broker.sql.store import ClaimedMessage
from greenworker.broker.sqlite.database import CHUNK
from greenworker.broker.sqlite.store import AFTER_SIDE, SIDE, QueueStore, Transaction, side_queue
from greenworker.protocol.claims import BY_NAME, CLAIM_HEADER, NO_CODE, ProjectClaim, read_claim

logger = logging.getLogger(__name__)

REFRESH_INTERVAL = 30.0  # seconds between checks of the side queues
INACTIVE_AFTER = units.DAY  # a project without workers for longer than this counts as moved or deleted

# Created when a worker opens the file, so that older files get them too.
TABLES = (
    """CREATE TABLE IF NOT EXISTS projects (
        name TEXT PRIMARY KEY,
        has_workers INTEGER NOT NULL,      -- 0: only known from the tags of messages
        awaited_until REAL NOT NULL        -- Unix time until which it gets the tasks that are sent by name
    ) WITHOUT ROWID""",
    """CREATE TABLE IF NOT EXISTS project_tasks (
        task TEXT NOT NULL,
        project TEXT NOT NULL,
        PRIMARY KEY (task, project)
    ) WITHOUT ROWID""",
    # What the side queues may contain, so that a worker can tell whether it could run any of it without reading them.
    """CREATE TABLE IF NOT EXISTS put_aside (
        project TEXT NOT NULL,
        queue TEXT NOT NULL,               -- the messages' original queue
        task TEXT NOT NULL,
        code TEXT NOT NULL,                -- see protocol/claims.py
        PRIMARY KEY (project, queue, task, code)
    ) WITHOUT ROWID""",
)


@record
class ForeignMessage:
    """A message that this worker has claimed, but that belongs to ``project``."""

    row: ClaimedMessage
    task: str
    code: str
    project: str


class ProjectRouter:
    """A worker's view of the other projects on its queue file. Used only by its loop."""

    def __init__(self, store: QueueStore, own: ProjectInfo) -> None:
        self._store = store
        self._own = own
        self._own_claim = f" {own.name}"  # the suffix of our own project's tags
        self._own_names = [own.name]  # and those from before a deploy or a move, whose side queues have messages
        self._next_at = 0.0  # monotonic
        self._logged: set[str] = set()

    def start(self) -> None:
        """Register this project's tasks. Raise BrokerError or StateFolderError if that fails."""
        tasks = [(task, self._own.name) for task in self._own.tasks]
        with self._store.transaction() as tx:
            for statement in TABLES:
                tx.execute(statement)
            self._mark_alive(tx)
            tx.executemany("INSERT OR IGNORE INTO project_tasks VALUES (?, ?)", tasks)
        self._find_own_names()

    def _find_own_names(self) -> None:
        names = (name for (name,) in self._store.read("SELECT DISTINCT project FROM put_aside"))
        self._own_names = list(dict.fromkeys([self._own.name, *filter(self._own.owns, names)]))

    def _mark_alive(self, tx: Transaction) -> None:
        tx.execute("INSERT OR REPLACE INTO projects VALUES (?, 1, ?)", (self._own.name, time.time() + INACTIVE_AFTER))

    # --- claimed messages -------------------------------------------------------------------------------------------

    def is_ours(self, headers: Mapping[str, Any]) -> bool:
        """Return whether the message is for one of our tasks and is not tagged as another project's."""
        task, claim = headers.get("task"), headers.get(CLAIM_HEADER)
        if type(task) is not str:  # protocol 1, which has the name in the body, or malformed
            return True
        return task in self._own.tasks and (claim is None or str(claim).endswith(self._own_claim))

    def foreign(self, row: ClaimedMessage, headers: Mapping[str, Any]) -> ForeignMessage | None:
        """Return where to move a message that failed ``is_ours``, or None if this worker must handle it anyway.

        Raise BrokerError if the file cannot be read.
        """
        task, claim = headers["task"], read_claim(headers)
        project = self._owner(task, claim)
        return None if project is None else ForeignMessage(row, task, BY_NAME if claim is None else claim.code, project)

    def _owner(self, task: str, claim: ProjectClaim | None) -> str | None:
        """Return the other project that is to run a message, or None."""
        if claim is not None and claim.has_code:
            return None if self._own.owns(claim.project) else claim.project
        sender = "" if claim is None or self._own.owns(claim.project) else claim.project
        rows = self._store.read(
            "SELECT name FROM project_tasks JOIN projects ON name = project WHERE task = ?"
            " AND (awaited_until > ? OR name = ?) ORDER BY name = ? DESC, awaited_until DESC LIMIT 20",
            (task, time.time(), sender, sender),
        )
        names = [name for (name,) in rows]
        if sender in names:
            return sender
        if task in self._own.tasks:
            return None
        if self._own.name in names:
            # An earlier release of ours had it. Two stale entries would make a message bounce between projects.
            with self._store.transaction() as tx:
                tx.execute("DELETE FROM project_tasks WHERE task = ? AND project = ?", (task, self._own.name))
        others = (name for name in names if not self._own.owns(name) and not _is_gone(name))
        is_declared = claim is not None and claim.code == NO_CODE  # so its worker may be yet to start
        return next(others, sender if sender and is_declared else None)

    def move_to_side_queues(self, messages: Sequence[ForeignMessage]) -> None:
        """Move messages to their projects' side queues. The caller must then wake the consumers."""
        with self._store.transaction() as tx:
            for each in messages:
                row, name = each.row, side_queue(each.row.queue, each.project)
                # ``attempt`` counts deliveries, and this was not one.
                tx.execute(
                    "UPDATE messages SET queue = ?, owner = NULL, attempt = attempt - 1 WHERE id = ? AND attempt = ?",
                    (name, row.id, row.attempt),
                )
                tx.execute(
                    "INSERT OR IGNORE INTO put_aside VALUES (?, ?, ?, ?)",
                    (each.project, row.queue, each.task, each.code),
                )
                tx.execute("INSERT OR IGNORE INTO projects VALUES (?, 0, 0)", (each.project,))
        for each in messages:
            self._report(each.project, each.task)

    def _report(self, project: str, task: str) -> None:
        """Log once for each project that its tasks are left alone, and warn if they seem to wait for this one."""
        if project in self._logged:
            return
        self._logged.add(project)
        is_served = self._store.read(
            "SELECT 1 FROM projects WHERE name = ? AND has_workers AND awaited_until > ?", (project, time.time())
        )
        is_stranded = task in self._own.tasks and (_is_gone(project) or not is_served)
        logger.log(
            logging.WARNING if is_stranded else logging.INFO,
            "Leaving the tasks of another project on this embedded broker, such as %s, to its own workers: %s. If that "
            "is this project, which has moved, start the worker with --worker-take-over %s",
            task,
            project,
            shlex.quote(project),
        )

    # --- side queues ------------------------------------------------------------------------------------------------

    def side_queues(self, queues: Iterable[str]) -> dict[str, str]:
        """Return our side queues for each of ``queues``, mapped to that queue."""
        return {side_queue(queue, name): queue for queue in queues for name in self._own_names}

    def refresh(self, queues: Sequence[str]) -> bool:
        """If it is due, record that this project is alive, and reclaim messages that others will not run.

        Return whether any were moved back to ``queues``. Raise BrokerError on failure.
        """
        if time.monotonic() < self._next_at:
            return False
        self._next_at = time.monotonic() + REFRESH_INTERVAL
        with self._store.transaction() as tx:
            self._mark_alive(tx)
        self._find_own_names()
        has_moved = False
        for project, queue, task, code in self._store.read("SELECT project, queue, task, code FROM put_aside"):
            if queue not in queues or project in self._own_names or not self._has_messages(project, queue):
                continue
            is_unserved = task in self._own.tasks or _is_gone(project)
            if is_unserved and self._is_released(project, task, code):
                self._reclaim(project, queue)
                has_moved = True
            elif task in self._own.tasks:
                self._report(project, task)
        return has_moved

    def _has_messages(self, project: str, queue: str) -> bool:
        return bool(self._store.read("SELECT 1 FROM messages WHERE queue = ? LIMIT 1", (side_queue(queue, project),)))

    def _is_released(self, project: str, task: str, code: str) -> bool:
        """Return whether a message that was put aside without its code has no reason to wait for that project."""
        if ProjectClaim(project, code).has_code:
            return False
        is_theirs = self._store.read("SELECT 1 FROM project_tasks WHERE task = ? AND project = ?", (task, project))
        return not is_theirs or _is_gone(project)

    def _reclaim(self, project: str, queue: str) -> None:
        """Move a side queue back, and forget why. Messages that must still wait are then put aside again."""
        taken = CHUNK
        while taken == CHUNK:
            with self._store.transaction() as tx:
                taken = tx.execute(
                    "UPDATE messages SET queue = ? WHERE id IN (SELECT id FROM messages WHERE queue = ?"
                    " AND owner IS NULL AND visible_at IS NULL LIMIT ?)",
                    (queue, side_queue(queue, project), CHUNK),
                ).rowcount
                if taken < CHUNK:
                    tx.execute("DELETE FROM put_aside WHERE project = ? AND queue = ?", (project, queue))
            yield_to_hub()  # release the write lock to other processes, and yield


def reclaim_side_queues(store: QueueStore, queue: str) -> None:
    """Move all messages in the side queues of ``queue`` back to it.

    This is for a worker with an explicit broker URL, which runs whatever arrives.
    """
    while True:
        with store.transaction() as tx:
            taken = tx.execute(
                "UPDATE messages SET queue = ? WHERE id IN (SELECT id FROM messages WHERE queue > ? AND queue < ?"
                " AND owner IS NULL AND visible_at IS NULL LIMIT ?)",
                (queue, queue + SIDE, queue + AFTER_SIDE, CHUNK),
            ).rowcount
        if not taken:
            return
        yield_to_hub()  # release the write lock to other processes, and yield


def _is_gone(project: str) -> bool:
    """Return whether the project's file was deleted. A file that we cannot access counts as present."""
    path, any_release, _ = project.partition("*")
    try:
        Path(os.path.dirname(path) if any_release else path).stat()  # noqa: PTH120 - a Path would drop the last slash
    except (FileNotFoundError, NotADirectoryError):
        return True
    except (OSError, ValueError):
        return False
    return False
