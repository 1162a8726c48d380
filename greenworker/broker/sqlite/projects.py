"""Routing of each project's tasks to its own workers, when several projects share one queue file.

Projects without broker settings share the user's embedded broker, so a worker also receives other projects' messages.
It moves each to a "side queue" that only that project's workers consume.

One file for each project would not work: there is no sure way to tell whether two paths are two projects, or the same
one twice (a release, a copy, a web process elsewhere). With separate files, a wrong guess would strand tasks where no
worker looks, and commands that name no project would have to guess too. Here a wrong guess only costs time. The rules:

* A message is always on exactly one queue. Moving it updates its row in one transaction.
* Only two kinds are moved: those for a task that another project has and this one lacks, and those tagged as another
  project's (protocol/claims.py) although this one has a task of the same name.
* The latter wait only for a project that had a worker within the last day. A project that never had one gets a few
  minutes to start it, unless the code is identical. After that, any worker with a task of that name runs it.
* A task that no project has is rejected at once, as on every broker: its name is a typo.
"""

from __future__ import annotations

import logging
import os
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
from greenworker.protocol.claims import CLAIM_HEADER, NO_CODE, ProjectClaim, read_claim

logger = logging.getLogger(__name__)

REFRESH_INTERVAL = 30.0  # seconds between checks of the side queues
INACTIVE_AFTER = units.DAY  # a project without workers for longer than this counts as moved or deleted
FIRST_WORKER_TIMEOUT = 5 * units.MINUTE  # for a project's first worker to start

# Created when a worker opens the file, so that older files get them too.
TABLES = (
    """CREATE TABLE IF NOT EXISTS projects (
        name TEXT PRIMARY KEY,
        has_workers INTEGER NOT NULL,      -- 0: only known from the tags of messages
        awaited_until REAL NOT NULL        -- Unix time until which other projects leave its tasks alone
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
        if claim is not None and claim.project != self._own.name and _is_gone(claim.project):
            claim = None
        project = self._tagged_owner(task, claim) if task in self._own.tasks else self._owner(task, claim)
        return None if project is None else ForeignMessage(row, task, NO_CODE if claim is None else claim.code, project)

    def _tagged_owner(self, task: str, claim: ProjectClaim | None) -> str | None:
        """Return the project that must run a task which we also have, or None to run it here."""
        if claim is None or claim.project == self._own.name:
            return None
        known = self._store.read("SELECT has_workers, awaited_until FROM projects WHERE name = ?", (claim.project,))
        has_workers, awaited_until = known[0] if known else (False, time.time() + FIRST_WORKER_TIMEOUT)
        return claim.project if self._defers_to(task, claim.code, has_workers, awaited_until) else None

    def _defers_to(self, task: str, code: str, has_workers: bool, awaited_until: float) -> bool:
        """Return whether a task that we also have is left to another project, given the state of its workers."""
        if self._own.is_installed or awaited_until <= time.time():
            return False
        return has_workers or code not in {NO_CODE, self._own.code_of(task)}

    def _owner(self, task: str, claim: ProjectClaim | None) -> str | None:
        """Return the project that has a task which we lack, or None."""
        own, claimed = self._own.name, "" if claim is None else claim.project
        if claimed == own:
            return None
        rows = self._store.read(
            "SELECT name FROM project_tasks JOIN projects ON name = project WHERE task = ? AND awaited_until > ?"
            " ORDER BY name = ? DESC, awaited_until DESC LIMIT 20",
            (task, time.time(), claimed),
        )
        names = [name for (name,) in rows]
        if own in names:
            # An earlier release of ours had it. Two stale entries would make a message bounce between projects.
            with self._store.transaction() as tx:
                tx.execute("DELETE FROM project_tasks WHERE task = ? AND project = ?", (task, own))
        return next((name for name in names if name != own and not _is_gone(name)), claimed or None)

    def move_to_side_queues(self, messages: Sequence[ForeignMessage]) -> None:
        """Move messages to their projects' side queues. The caller must then wake the consumers."""
        awaited_until = time.time() + FIRST_WORKER_TIMEOUT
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
                tx.execute("INSERT OR IGNORE INTO projects VALUES (?, 0, ?)", (each.project, awaited_until))
        for project in {each.project for each in messages} - self._logged:
            self._logged.add(project)
            logger.info(
                "Leaving the tasks of another project on this embedded broker to its own workers: %s. If that is "
                "this project at another path, set [worker] state_directory for all its processes",
                project,
            )

    # --- side queues ------------------------------------------------------------------------------------------------

    def side_queues(self, queues: Iterable[str]) -> dict[str, str]:
        """Return our side queue for each of ``queues``, mapped to that queue."""
        return {side_queue(queue, self._own.name): queue for queue in queues}

    def refresh(self, queues: Sequence[str]) -> bool:
        """If it is due, record that this project is alive, and reclaim messages that others will not run.

        Return whether any were moved back to ``queues``. Raise BrokerError on failure.
        """
        if time.monotonic() < self._next_at:
            return False
        self._next_at = time.monotonic() + REFRESH_INTERVAL
        with self._store.transaction() as tx:
            self._mark_alive(tx)
        for project, queue in self._abandoned(queues):
            if self._reclaim(project, queue):
                self._next_at = 0.0  # there may be another chunk
                return True
        return False

    def _abandoned(self, queues: Sequence[str]) -> set[tuple[str, str]]:
        """Return the project and queue of messages that should no longer wait for their project."""
        rows = self._store.read(
            "SELECT project, queue, task, code, has_workers, awaited_until"
            " FROM put_aside JOIN projects ON name = project WHERE project <> ?",
            (self._own.name,),
        )
        gone = {project: _is_gone(project) for project, *_ in rows}
        return {
            (project, queue)
            for project, queue, task, code, *state in rows
            if queue in queues
            and (gone[project] or (task in self._own.tasks and not self._defers_to(task, code, *state)))
        }

    def _reclaim(self, project: str, queue: str) -> int:
        with self._store.transaction() as tx:
            taken = tx.execute(
                "UPDATE messages SET queue = ? WHERE id IN (SELECT id FROM messages WHERE queue = ? AND owner IS NULL"
                " AND visible_at IS NULL LIMIT ?)",
                (queue, side_queue(queue, project), CHUNK),
            ).rowcount
            if not taken:
                tx.execute("DELETE FROM put_aside WHERE project = ? AND queue = ?", (project, queue))
                if _is_gone(project):
                    tx.execute("DELETE FROM project_tasks WHERE project = ?", (project,))
        return taken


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
