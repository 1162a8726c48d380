"""Chooses a node name when none is configured, so that several workers can run on one host.

The first is ``greenworker@HOST``, the next ``greenworker-2@HOST``. An instance of a systemd template is
``INSTANCE@HOST``. Rules:

* Workers that share a state directory claim names by locking files in it. The kernel releases a lock when its process
  exits, however that happens. A worker shares its lock with its successor (service/handover.py).
* The broker has the final say, since it also knows the nodes of other users, directories, containers and hosts. If one
  of them has the name (consumer/control.py), this worker restarts with the next one.
* Names that have state in the directory are preferred, and a worker that has to change its name moves its state along.
  The next start therefore picks the same name straight away.
"""

from __future__ import annotations

import fcntl
import logging
import os
import random
import socket
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from pathlib import Path
from urllib.parse import quote, unquote

from greenworker.base.node_names import celery_node_name, node_name
from greenworker.consumer.control import NameTakenError
from greenworker.errors import StateFolderError
from greenworker.settings import Settings
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import create_files
from greenworker.settings.table import INSTANCE_VARIABLE
from greenworker.worker.state_db import STATE_FILE, state_file

logger = logging.getLogger(__name__)

NAME_VARIABLE = "_GREENWORKER_NAME"  # environment variable passed across exec: pid, lock, conflicts, name
DEFAULT_NAME = "greenworker"
MAX_NUMBER = 1_000  # automatically named workers per state directory
MAX_CONFLICTS = 12  # consecutive name conflicts on the broker before giving up


class NodeName:
    """This process's node name, which it holds until it exits."""

    def __init__(self, name: str, *, settings: Settings, lock: int | None = None, conflicts: int | None = None) -> None:
        """``lock`` is the descriptor that locks the name, if locking was possible.

        ``conflicts`` counts the names that the broker has refused. It is None for a configured name, which never
        changes.
        """
        self.name = name
        self._settings = settings
        self._lock = lock
        self._conflicts = conflicts

    @classmethod
    def choose(
        cls, settings: Settings, environ: Mapping[str, str], *, numbered: bool = False, inherited: str = ""
    ) -> NodeName:
        """Return the configured name, or else one that no other worker on this host appears to have.

        With ``numbered``, several workers share the configured name, and all but the first append a number.
        ``inherited`` is the name of the process that this one replaces, which it keeps if the settings still allow it.
        """
        given = not settings.origin("worker", "name").is_default
        if given and not numbered:
            return cls(node_name(settings.worker.name, socket.gethostname()), settings=settings)
        pid, lock, conflicts, name = environ.get(NAME_VARIABLE, "0 -1 0 -").split(" ", 3)
        if int(pid) == os.getpid():  # otherwise this worker was started by a task and merely inherited the variable
            if int(lock) >= 0:
                os.set_inheritable(int(lock), False)
            return cls(name, settings=settings, lock=int(lock) if int(lock) >= 0 else None, conflicts=int(conflicts))
        directory = state_directory(settings, environ)
        names = list(_names(settings, directory, environ))
        names = [inherited] if inherited in names else names
        free = next(_lock_free_names(directory, names, inherited), (names[0], None))
        return cls(free[0], settings=settings, lock=free[1], conflicts=0)

    @property
    def settings(self) -> Settings:
        """The settings with this name filled in, escaped because the setting is a template."""
        return replace(self._settings, worker=replace(self._settings.worker, name=self.name.replace("%", "%%")))

    @property
    def alias(self) -> str:
        """The name that Celery makes of the configured one, if that differs. Otherwise empty."""
        template = self._settings.worker.name
        alias = celery_node_name(template, socket.gethostname())
        return "" if alias == node_name(template, socket.gethostname()) else alias

    @property
    def lock(self) -> int | None:
        """The descriptor that locks the name, if any."""
        return self._lock

    def exec_environ(self) -> dict[str, str]:
        """Return the environment variables that preserve the name and its lock across an exec."""
        if self._conflicts is None:
            return {}
        if self._lock is not None:
            os.set_inheritable(self._lock, True)
        lock = -1 if self._lock is None else self._lock
        return {NAME_VARIABLE: f"{os.getpid()} {lock} {self._conflicts} {self.name}"}

    def after_conflict(self, conflict: NameTakenError, environ: Mapping[str, str]) -> NodeName:
        """Return another name, because the broker refused this one. Call after the worker's state file is closed.

        Raise ``conflict`` if the name was configured, or if there have been too many conflicts.
        """
        if self._conflicts is None or self._conflicts >= MAX_CONFLICTS:
            raise conflict
        directory = state_directory(self._settings, environ)
        names = _names(self._settings, directory, environ)
        free = [name for name in names if name != self.name and name not in conflict.nodes]
        # Workers that start together would keep colliding, so each retry picks at random from a larger set.
        first = free[: 2 ** min(self._conflicts, 6)]
        random.shuffle(first)
        name, lock = next(_lock_free_names(directory, [*first, *free]), (first[0], None))
        if self._lock is not None and lock is not None:
            _move_state(state_file(directory, self.name), state_file(directory, name))
        logger.warning("%s. This worker has no configured name, so it continues as %s", conflict.reason, name)
        return NodeName(name, settings=self._settings, lock=lock, conflicts=self._conflicts + 1)


def _names(settings: Settings, directory: Path, environ: Mapping[str, str]) -> Iterator[str]:
    """Return the candidate names, best first."""
    host = socket.gethostname()
    if not settings.origin("worker", "name").is_default:
        given, _, host = node_name(settings.worker.name, host).partition("@")
        return iter(_numbered(given, host))
    with_state = _with_state(directory)
    names = _numbered(environ.get(INSTANCE_VARIABLE, "").replace("@", "-") or DEFAULT_NAME, host)
    known = [name for name in names if name in with_state]
    if not known:  # the instance may have run before its unit passed it a name
        known = [name for name in _numbered(DEFAULT_NAME, host) if name in with_state]
    return iter(dict.fromkeys(chain(known, names)))


def _numbered(name: str, host: str) -> list[str]:
    return [f"{name}@{host}", *(f"{name}-{number}@{host}" for number in range(2, MAX_NUMBER + 1))]


def _with_state(directory: Path) -> Collection[str]:
    """Return the names that have state in ``directory``."""
    suffix = state_file(directory, "").name
    try:
        return {unquote(file.name.removesuffix(suffix)) for file in directory.iterdir() if file.name.endswith(suffix)}
    except OSError:  # the directory does not exist yet, or is not readable
        return ()


def _lock_free_names(directory: Path, names: Collection[str], inherited: str = "") -> Iterator[tuple[str, int]]:
    """Lock and yield each free name with its descriptor. Stop early if the directory does not support locks."""
    for name in names:
        path = directory / f"{quote(name, safe='@')}.lock"
        try:
            create_files(path, STATE_FILE, None)
        except StateFolderError:
            return  # the StateDB step reports the reason
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError:  # it belongs to another user
            continue
        try:
            if name != inherited:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
        except OSError:  # a file system without locks
            os.close(descriptor)
            return
        else:
            yield name, descriptor


def _move_state(old: Path, new: Path) -> None:
    if new.exists():
        return
    for suffix in ("-wal", "-shm", ""):  # the first two exist only after an unclean shutdown
        file = old.with_name(old.name + suffix)
        try:
            file.rename(new.with_name(new.name + suffix))
        except FileNotFoundError:
            continue
        except OSError as exc:
            logger.error("Cannot move the state file %s to the new node name; starting with empty state: %s", old, exc)
            return
