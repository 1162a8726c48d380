"""Several projects on one queue file: sees to it that each one's tasks reach its own workers.

Projects that set nothing share the user's embedded broker, so that a worker also takes messages of other projects. It
puts them aside, each in a queue that only the workers of its project take from.

Why they do not have a file each: nobody can tell for certain whether two places hold two projects, or one of them
twice (a release, a copy, a web process elsewhere). With two files, a wrong guess would leave tasks where no worker ever
looks, and commands that name no project would have to guess, too. Here a wrong guess costs time at worst. The rules:

* A message is always on exactly one queue. To move it is to change its row, in one transaction.
* Only two kinds are put aside: those whose task this worker does not have, but another project, and those that claim to
  be another project's (protocol/claims.py) although this one has a task of that name.
* The latter wait only for a project that has workers: one was there in the last day. If there never was one, it has a
  few minutes to come, unless the code is the same. After that, whoever has a task of that name runs it.
* A task that nobody has is refused at once, as everywhere: its sender has mistyped it.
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
from greenworker.base.threads import let_others_run
from greenworker.broker.source import Project
from greenworker.broker.sqlite.store import AFTER_SIDE, CHUNK, SIDE, Claimed, QueueStore, Transaction, side_queue
from greenworker.protocol.claims import CLAIM_HEADER, NO_CODE, Claim, read_claim

logger = logging.getLogger(__name__)

KEEP_INTERVAL = 30.0  # seconds between two looks at what was put aside
AWAY = units.DAY  # without workers for longer than this, a project counts as moved or gone
PATIENCE = 5 * units.MINUTE  # for the first worker of a project
MOST_TOLD = 1_000  # projects of which the log tells once

# Created when a worker opens the file, so that files of earlier versions get them, too.
TABLES = (
    """CREATE TABLE IF NOT EXISTS projects (
        name TEXT PRIMARY KEY,
        has_workers INTEGER NOT NULL,      -- 0: so far there were only messages that claim to be its own
        awaited_until REAL NOT NULL        -- Unix time until which others leave its tasks to it
    ) WITHOUT ROWID""",
    """CREATE TABLE IF NOT EXISTS project_tasks (
        task TEXT NOT NULL,
        project TEXT NOT NULL,
        PRIMARY KEY (task, project)
    ) WITHOUT ROWID""",
    # What may be in the side queues. It tells whether a worker could run some of that, without reading the messages.
    """CREATE TABLE IF NOT EXISTS put_aside (
        project TEXT NOT NULL,
        queue TEXT NOT NULL,               -- that the messages came from
        task TEXT NOT NULL,
        code TEXT NOT NULL,                -- see protocol/claims.py
        PRIMARY KEY (project, queue, task, code)
    ) WITHOUT ROWID""",
)


@record
class Foreign:
    """A message that this worker has taken, and that is for the workers of ``project``."""

    row: Claimed
    task: str
    code: str
    project: str


class Projects:
    """What a worker knows of the other projects on its file. Used by its loop alone."""

    def __init__(self, store: QueueStore, own: Project) -> None:
        self._store = store
        self._own = own
        self._own_claim = f" {own.name}"  # how claims of our own end
        self._next_at = 0.0  # monotonic
        self._told: set[str] = set()

    def start(self) -> None:
        """Tell the others which tasks this project has. Raises BrokerError or StateFolderError."""
        tasks = [(task, self._own.name) for task in self._own.tasks]
        with self._store.transaction() as tx:
            for statement in TABLES:
                tx.execute(statement)
            self._stay(tx)
            tx.executemany("INSERT OR IGNORE INTO project_tasks VALUES (?, ?)", tasks)

    def _stay(self, tx: Transaction) -> None:
        tx.execute("INSERT OR REPLACE INTO projects VALUES (?, 1, ?)", (self._own.name, time.time() + AWAY))

    # --- a message that this worker has taken ------------------------------------------------------------------------

    def is_ours(self, headers: Mapping[str, Any]) -> bool:
        """Whether it is an ordinary message: of a task that we have, and that nobody else claims."""
        task, claim = headers.get("task"), headers.get(CLAIM_HEADER)
        if type(task) is not str:  # protocol 1, which names it in the body, or malformed
            return True
        return task in self._own.tasks and (claim is None or str(claim).endswith(self._own_claim))

    def foreign(self, row: Claimed, headers: Mapping[str, Any]) -> Foreign | None:
        """What to put aside, for a message that is not ordinary; None if this worker deals with it all the same.

        Raises BrokerError.
        """
        task, claim = headers["task"], read_claim(headers)
        if claim is not None and claim.project != self._own.name and _is_gone(claim.project):
            claim = None
        project = self._rightful(task, claim) if task in self._own.tasks else self._owner(task, claim)
        return None if project is None else Foreign(row, task, NO_CODE if claim is None else claim.code, project)

    def _rightful(self, task: str, claim: Claim | None) -> str | None:
        """Whose a task is that this project has, too; None if it is to run here."""
        if claim is None or claim.project == self._own.name:
            return None
        known = self._store.read("SELECT has_workers, awaited_until FROM projects WHERE name = ?", (claim.project,))
        has_workers, awaited_until = known[0] if known else (False, time.time() + PATIENCE)
        return claim.project if self._is_left(task, claim.code, has_workers, awaited_until) else None

    def _is_left(self, task: str, code: str, has_workers: bool, awaited_until: float) -> bool:
        """Whether a task that we have, too, is left to another project with these workers."""
        if self._own.is_installed or awaited_until <= time.time():
            return False
        return has_workers or code not in {NO_CODE, self._own.code_of(task)}

    def _owner(self, task: str, claim: Claim | None) -> str | None:
        """Who has a task that this project has not; None if nobody has."""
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
            # An earlier release had it. If two projects were listed wrongly, a message would go to and fro for ever.
            with self._store.transaction() as tx:
                tx.execute("DELETE FROM project_tasks WHERE task = ? AND project = ?", (task, own))
        return next((name for name in names if name != own and not _is_gone(name)), claimed or None)

    def put_aside(self, messages: Sequence[Foreign]) -> None:
        """Move them to the queues of their projects. The caller then rings the bells."""
        awaited_until = time.time() + PATIENCE
        with self._store.transaction() as tx:
            for each in messages:
                row, name = each.row, side_queue(each.row.queue, each.project)
                # It was not delivered, which is what ``attempt`` counts.
                tx.execute(
                    "UPDATE messages SET queue = ?, owner = NULL, attempt = attempt - 1 WHERE id = ? AND attempt = ?",
                    (name, row.id, row.attempt),
                )
                tx.execute(
                    "INSERT OR IGNORE INTO put_aside VALUES (?, ?, ?, ?)",
                    (each.project, row.queue, each.task, each.code),
                )
                tx.execute("INSERT OR IGNORE INTO projects VALUES (?, 0, ?)", (each.project, awaited_until))
        for project in {each.project for each in messages} - self._told:
            if len(self._told) < MOST_TOLD:
                self._told.add(project)
                logger.info(
                    "Tasks of another project, which shares the embedded broker, are left to its own workers: %s. If "
                    "that is this project in another place, set [worker] state_directory for all its processes",
                    project,
                )

    # --- what was put aside -----------------------------------------------------------------------------------------

    def side_queues(self, queues: Iterable[str]) -> dict[str, str]:
        """Our own side queue of each of ``queues`` -> that queue."""
        return {side_queue(queue, self._own.name): queue for queue in queues}

    def keep(self, queues: Sequence[str]) -> bool:
        """If it is due, tell that this project is still there, and take back what others will not run.

        Returns whether there are messages on ``queues`` that were taken back. Raises BrokerError.
        """
        if time.monotonic() < self._next_at:
            return False
        self._next_at = time.monotonic() + KEEP_INTERVAL
        with self._store.transaction() as tx:
            self._stay(tx)
        for project, queue in self._given_up(queues):
            if self._take_back(project, queue):
                self._next_at = 0.0  # there may be another chunk
                return True
        return False

    def _given_up(self, queues: Sequence[str]) -> set[tuple[str, str]]:
        """Project and queue of messages that do not wait for their project any more."""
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
            and (gone[project] or (task in self._own.tasks and not self._is_left(task, code, *state)))
        }

    def _take_back(self, project: str, queue: str) -> int:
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


def take_all_back(store: QueueStore, queue: str) -> None:
    """Take back all that was put aside from ``queue``, for a worker whose broker is named: it runs whatever comes."""
    while True:
        with store.transaction() as tx:
            taken = tx.execute(
                "UPDATE messages SET queue = ? WHERE id IN (SELECT id FROM messages WHERE queue > ? AND queue < ?"
                " AND owner IS NULL AND visible_at IS NULL LIMIT ?)",
                (queue, queue + SIDE, queue + AFTER_SIDE, CHUNK),
            ).rowcount
        if not taken:
            return
        let_others_run()  # let other processes have the file's lock, and other greenlets run


def _is_gone(project: str) -> bool:
    """Whether the project's file was deleted. If we may not see it, it was not."""
    path, any_release, _ = project.partition("*")
    try:
        Path(os.path.dirname(path) if any_release else path).stat()  # noqa: PTH120 - a Path would drop the last slash
    except (FileNotFoundError, NotADirectoryError):
        return True
    except (OSError, ValueError):
        return False
    return False
