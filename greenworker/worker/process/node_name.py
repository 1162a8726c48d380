"""Chooses a node name when none is configured, so that several workers can run on one host.

The first is ``greenworker@HOST``, the next ``greenworker-2@HOST``. An instance of a systemd template is
``INSTANCE@HOST``. Rules:

* Workers that share a state directory claim names by locking files in it. The kernel releases a lock when its process
  exits, however that happens. A worker shares its lock with its successor (service/handover.py).
* The broker has the final say, since it also knows the nodes of other users, directories, containers and hosts. If one
  of them has the name (consumer/control.py), this worker restarts with the next one.
* Names that have state in the directory are preferred, and a worker that has to change its name moves its state along.
  The next start therefore picks the same name straight away.
* A Celery project's node has the name that Celery would give it, unless that is taken. It still claims its *own name*
  by the rules above, and keeps its state there. So no start, under either name and of any release, has to move it.
"""

from __future__ import annotations

import fcntl
import logging
import os
import random
import socket
from collections.abc import Collection, Iterator, Mapping
from dataclasses import field, replace
from itertools import chain
from pathlib import Path
from urllib.parse import quote, unquote

from greenworker.base.node_names import node_name
from greenworker.base.records import record
from greenworker.consumer.control import NameTakenError
from greenworker.errors import StateFolderError
from greenworker.service.handover import Handover
from greenworker.settings import Settings
from greenworker.settings.celery_name import name_in_celery
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import create_files
from greenworker.settings.table import INSTANCE_VARIABLE
from greenworker.worker.state_db import STATE_FILE, state_file

logger = logging.getLogger(__name__)

NAME_VARIABLE = "_GREENWORKER_NAME"  # environment variable passed across exec: pid, lock, conflicts, name
TAKEN_VARIABLE = "_GREENWORKER_NAME_TAKEN"  # likewise: the pid of a process that has found Celery's name taken
DEFAULT_NAME = "greenworker"
MAX_NUMBER = 1_000  # automatically named workers per state directory
MAX_CONFLICTS = 12  # consecutive name conflicts on the broker before giving up


@record
class NodeName:
    """This process's node name, which it holds until it exits."""

    own_name: str
    given_settings: Settings = field(repr=False)
    lock: int | None = None  # the descriptor that locks the own name, if locking was possible
    conflicts: int | None = None  # how many own names the broker has refused; None if the name is configured
    celery_name: str = ""  # its name in a Celery project, if that is another one
    is_taken: bool = False  # whether another node had ``celery_name`` when this worker was started
    is_celery: bool = False

    @classmethod
    def choose(
        cls, settings: Settings, environ: Mapping[str, str], *, numbered: bool = False, handover: Handover | None = None
    ) -> NodeName:
        """Return the configured name, or else one that no other worker on this host appears to have.

        With ``numbered``, several workers share the configured name, and all but the first append a number. The process
        keeps the name of the predecessors in ``handover``, if the settings still allow it.
        """
        handover = handover or Handover({})
        chosen = cls._claim(settings, environ, numbered, handover)
        is_taken = environ.get(TAKEN_VARIABLE) == str(os.getpid()) or handover.name == chosen.own_name
        name = name_in_celery(settings, environ)
        if name and numbered:
            name = _with_number_of(chosen.own_name, name, settings)
        return replace(chosen, celery_name=name, is_taken=is_taken)

    @classmethod
    def _claim(cls, settings: Settings, environ: Mapping[str, str], numbered: bool, handover: Handover) -> NodeName:
        given = not settings.origin("worker", "name").is_default
        if given and not numbered:
            return cls(node_name(settings.worker.name, socket.gethostname()), settings)
        pid, lock, conflicts, name = environ.get(NAME_VARIABLE, "0 -1 0 -").split(" ", 3)
        if int(pid) == os.getpid():  # otherwise this worker was started by a task and merely inherited the variable
            if int(lock) >= 0:
                os.set_inheritable(int(lock), False)
            return cls(name, settings, lock=int(lock) if int(lock) >= 0 else None, conflicts=int(conflicts))
        directory = state_directory(settings, environ)
        names = list(_names(settings, directory, environ))
        inherited = handover.name
        if inherited not in names:  # it may be Celery's name, which does not tell the own one
            inherited = _name_held_by(handover.predecessors, directory, names)
        if inherited:
            names = [inherited]
        name, descriptor = next(_lock_free_names(directory, names, inherited), (names[0], None))
        if descriptor is not None:
            _record_holders(descriptor, [*handover.predecessors, os.getpid()])
        return cls(name, settings, lock=descriptor, conflicts=0)

    def for_project(self, *, is_celery: bool) -> NodeName:
        """Return the name for a Celery project, or for another kind."""
        return replace(self, is_celery=is_celery)

    @property
    def name(self) -> str:
        """The name under which the cluster knows the node."""
        if self.is_celery and self.celery_name and not self.is_taken:
            return self.celery_name
        return self.own_name

    @property
    def settings(self) -> Settings:
        """The settings with this name filled in, escaped because the setting is a template."""
        given = self.given_settings
        return replace(given, worker=replace(given.worker, name=self.name.replace("%", "%%")))

    def exec_environ(self) -> dict[str, str]:
        """Return the environment variables that preserve the name and its lock across an exec."""
        environ = {TAKEN_VARIABLE: str(os.getpid())} if self.is_taken else {}
        if self.conflicts is None:
            return environ
        if self.lock is not None:
            os.set_inheritable(self.lock, True)
        lock = -1 if self.lock is None else self.lock
        return {**environ, NAME_VARIABLE: f"{os.getpid()} {lock} {self.conflicts} {self.own_name}"}

    def after_conflict(self, conflict: NameTakenError, environ: Mapping[str, str]) -> NodeName:
        """Return another name, because the broker refused this one. Call after the worker's state file is closed.

        Raise ``conflict`` if the name was configured, or if there have been too many conflicts.
        """
        if self.name != self.own_name:
            logger.warning(
                "%s. This worker is called %s until it is started again, and ignores commands for %s",
                conflict.reason,
                self.own_name,
                self.name,
            )
            return replace(self, is_taken=True)
        if self.conflicts is None or self.conflicts >= MAX_CONFLICTS:
            raise conflict
        directory = state_directory(self.given_settings, environ)
        names = _names(self.given_settings, directory, environ)
        free = [name for name in names if name != self.name and name not in conflict.nodes]
        # Workers that start together would keep colliding, so each retry picks at random from a larger set.
        first = free[: 2 ** min(self.conflicts, 6)]
        random.shuffle(first)
        name, lock = next(_lock_free_names(directory, [*first, *free]), (first[0], None))
        if lock is not None:
            _record_holders(lock, [os.getpid()])
        if self.lock is not None and lock is not None:
            _move_state(state_file(directory, self.name), state_file(directory, name))
        logger.warning("%s. This worker has no configured name, so it continues as %s", conflict.reason, name)
        return replace(self, own_name=name, lock=lock, conflicts=self.conflicts + 1)


def _with_number_of(own_name: str, celery_name: str, settings: Settings) -> str:
    """Return ``celery-2@HOST`` for ``greenworker-2@HOST``."""
    first_name = node_name(settings.worker.name, socket.gethostname()).partition("@")[0]
    number = own_name.partition("@")[0].removeprefix(first_name)
    return celery_name.replace("@", f"{number}@", 1)


def _lock_file(directory: Path, name: str) -> Path:
    return directory / f"{quote(name, safe='@')}.lock"


def _record_holders(descriptor: int, pids: Collection[int]) -> None:
    """Write into a lock file which processes hold it, for ``_name_held_by``."""
    try:
        os.ftruncate(descriptor, os.pwrite(descriptor, " ".join(map(str, pids)).encode(), 0))
    except OSError as exc:
        logger.warning("Cannot write to the node name's lock file, so a reload may lose the node's state: %s", exc)


def _name_held_by(pids: Collection[int], directory: Path, names: Collection[str]) -> str:
    """Return the name that one of these processes has claimed, or ""."""
    for name in names if pids else ():
        try:
            holders = _lock_file(directory, name).read_bytes().split()
        except OSError:  # nobody has claimed it, or another user has
            continue
        if any(b"%d" % pid in holders for pid in pids):
            return name
    return ""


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
        path = _lock_file(directory, name)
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
