"""Lets a supervisor find the processes of a killed one, which finish their tasks and exit by themselves.

They enter its table as generation 0, so that their successors take over from them as in a reload. For that, each
process has a file in the state directory. It describes only that process, and means nothing after its exit.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Iterator
from pathlib import Path

from greenworker.errors import StateFolderError
from greenworker.service.handover import process_exists, process_stat
from greenworker.service.ipc import Report
from greenworker.settings import Settings
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import Purpose, create_files
from greenworker.supervisor.child import Child
from greenworker.supervisor.table import Generation, Position, Role, State

logger = logging.getLogger(__name__)

PROCESS_FILE = Purpose("list of processes", "[worker] state_directory")
PARENT = 1  # in ``process_stat``, like the next one
START_TIME = 19


class Orphan(Child):
    """A process that is only watched: it gets no signals, and its exit code is unknown."""

    is_orphan = True

    @property
    def exit_code(self) -> int | None:
        return None if process_exists(self.pid) else 0


def remember(child: Child) -> None:
    stat = process_stat(child.pid)
    if not stat:
        return
    fields = {
        "service": _service(child.generation.settings_of(child.worker_name)),
        "parent": stat[PARENT],
        "start_time": stat[START_TIME],
        "role": child.role.name,
        "position": child.position,
        "mailbox": child.mailbox,
        "name": child.report.name,
    }
    try:
        create_files(_path(child), PROCESS_FILE, child.generation.settings.broker.file_group)
        _path(child).write_text(json.dumps(fields))
    except (OSError, StateFolderError) as exc:  # the workers warn about the directory
        logger.debug("A later supervisor would not find the %s: %s", child, exc)


def forget(child: Child) -> None:
    with contextlib.suppress(OSError):  # it was never written
        _path(child).unlink()


def find_orphans(settings: Settings, now: float) -> Iterator[Orphan]:
    """Yield the orphans of this service, and delete the files of processes that have exited."""
    generation = Generation(0, settings, can_preload=False)
    services = list(map(_service, generation.workers.values()))
    for path in state_directory(settings).glob("*.process"):
        try:
            pid, fields = int(path.stem), json.loads(path.read_text())
            stat = process_stat(pid)
            if not stat or stat[START_TIME] != fields["start_time"]:
                path.unlink()
            elif stat[PARENT] != fields["parent"] and fields["service"] in services:
                role, position = Role[fields["role"]], Position(*fields["position"])
                orphan = Orphan(role, generation, position, now, pid=pid, state=State.STOPPING, has_started=True)
                orphan.mailbox = fields["mailbox"]
                orphan.report = Report(name=fields["name"])
                yield orphan
        except (OSError, ValueError, KeyError, TypeError) as exc:  # another user's, or just being written
            logger.debug("Skipping %s: %r", path, exc)


def _path(child: Child) -> Path:
    return state_directory(child.generation.settings) / f"{child.pid}.process"


def _service(settings: Settings) -> list[str | None]:
    """Return what tells a worker apart from others that share the state directory."""
    worker = settings.worker
    is_named = not settings.origin("worker", "name").is_default
    return [worker.app, settings.worker_name, worker.name if is_named else ",".join(worker.queues)]
