"""Chooses this node's name where no setting gives one, so that several workers can run on one host.

The first is ``greenworker@HOST``, the next ``greenworker-2@HOST``. An instance of a systemd template is
``INSTANCE@HOST``. The rules this file keeps:

* Workers that share a state folder tell each other by locks on files there which names they have. The kernel releases
  a lock when its process ends, in whatever way.
* The broker has the last word: it also knows nodes of other users, folders, containers and hosts. If one of those has
  the name (consumer/control.py), this worker takes the next one, and starts anew with it.
* A name that has state in the folder comes before one that has none, and whoever has to take another name takes the
  state along. So the next start finds the same name at once.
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

from greenworker.consumer.control import NameTakenError
from greenworker.errors import StateFolderError
from greenworker.settings import Settings
from greenworker.settings.state import state_directory
from greenworker.settings.state_files import create_files
from greenworker.settings.table import INSTANCE_VARIABLE
from greenworker.worker.controller import node_name
from greenworker.worker.state_db import STATE_FILE, state_file

logger = logging.getLogger(__name__)

HANDED_ON = "_GREENWORKER_NAME"  # in the environment of a process that replaces itself: pid, lock, refusals, name
UNNAMED = "greenworker"
NUMBERS = 1_000  # workers that can share a state folder and need no names from their operator
REFUSALS = 12  # names that the broker may refuse, one after another, before we give up


class OwnName:
    """The name of this process' node. It is this worker's until the process ends."""

    def __init__(self, name: str, *, settings: Settings, lock: int | None = None, refusals: int | None = None) -> None:
        """``lock``: the descriptor that locks the name, if it could be locked. ``refusals``: how many names the broker
        has refused; None if the operator gave this one, which is never changed.
        """
        self.name = name
        self._settings = settings
        self._lock = lock
        self._refusals = refusals

    @classmethod
    def choose(cls, settings: Settings, environ: Mapping[str, str], *, numbered: bool = False) -> OwnName:
        """The name that the operator gives, or else one that no other worker on this host has, as far as we see.

        With ``numbered``, several workers have the operator's name, and each but the first adds a number.
        """
        given = not settings.origin("worker", "name").is_default
        if given and not numbered:
            return cls(node_name(settings.worker.name, socket.gethostname()), settings=settings)
        pid, lock, refusals, name = environ.get(HANDED_ON, "0 -1 0 -").split(" ", 3)
        if int(pid) == os.getpid():  # else it is a worker that a task has started
            if int(lock) >= 0:
                os.set_inheritable(int(lock), False)
            return cls(name, settings=settings, lock=int(lock) if int(lock) >= 0 else None, refusals=int(refusals))
        folder = state_directory(settings, environ)
        names = list(_names(settings, folder, environ))
        free = next(_locked(folder, names), (names[0], None))
        return cls(free[0], settings=settings, lock=free[1], refusals=0)

    @property
    def settings(self) -> Settings:
        """The settings, with this name."""
        return replace(self._settings, worker=replace(self._settings.worker, name=self.name))

    def handed_on(self) -> dict[str, str]:
        """What to add to the environment of the program that replaces this one, so that it keeps name and lock."""
        if self._refusals is None:
            return {}
        if self._lock is not None:
            os.set_inheritable(self._lock, True)
        lock = -1 if self._lock is None else self._lock
        return {HANDED_ON: f"{os.getpid()} {lock} {self._refusals} {self.name}"}

    def after(self, refusal: NameTakenError, environ: Mapping[str, str]) -> OwnName:
        """Another name, since the broker refuses this one. Call it when the worker's state is closed.

        Raises ``refusal`` if the operator gave the name, or if the broker has refused too many.
        """
        if self._refusals is None or self._refusals >= REFUSALS:
            raise refusal
        folder = state_directory(self._settings, environ)
        names = _names(self._settings, folder, environ)
        free = [name for name in names if name != self.name and name not in refusal.nodes]
        # Many that start at the same moment would go on to want the same name, so they choose among more each time.
        first = free[: 2 ** min(self._refusals, 6)]
        random.shuffle(first)
        name, lock = next(_locked(folder, [*first, *free]), (first[0], None))
        if self._lock is not None and lock is not None:
            _move_state(state_file(folder, self.name), state_file(folder, name))
        logger.warning("%s. No setting gives this one's name, so it goes on as %s", refusal.reason, name)
        return OwnName(name, settings=self._settings, lock=lock, refusals=self._refusals + 1)


def _names(settings: Settings, folder: Path, environ: Mapping[str, str]) -> Iterator[str]:
    """The names that a worker may choose, the best first."""
    host = socket.gethostname()
    if not settings.origin("worker", "name").is_default:
        given, _, host = node_name(settings.worker.name, host).partition("@")
        return iter(_numbered(given, host))
    with_state = _with_state(folder)
    names = _numbered(environ.get(INSTANCE_VARIABLE, "").replace("@", "-") or UNNAMED, host)
    known = [name for name in names if name in with_state]
    if not known:  # an instance may have run before its unit said how it is called
        known = [name for name in _numbered(UNNAMED, host) if name in with_state]
    return iter(dict.fromkeys(chain(known, names)))


def _numbered(name: str, host: str) -> list[str]:
    return [f"{name}@{host}", *(f"{name}-{number}@{host}" for number in range(2, NUMBERS + 1))]


def _with_state(folder: Path) -> Collection[str]:
    """The names that have state in ``folder``."""
    suffix = state_file(folder, "").name
    try:
        return {unquote(file.name.removesuffix(suffix)) for file in folder.iterdir() if file.name.endswith(suffix)}
    except OSError:  # there is no folder yet, or we may not read it
        return ()


def _locked(folder: Path, names: Collection[str]) -> Iterator[tuple[str, int]]:
    """Each of ``names`` that is free, locked. Ends early if the folder takes no locks."""
    for name in names:
        path = folder / f"{quote(name, safe='@')}.lock"
        try:
            create_files(path, STATE_FILE, None)
        except StateFolderError:
            return  # the StateDB step tells why
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError:  # another user's
            continue
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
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
    for suffix in ("-wal", "-shm", ""):  # the first two are there only if it could not be closed
        file = old.with_name(old.name + suffix)
        try:
            file.rename(new.with_name(new.name + suffix))
        except FileNotFoundError:
            continue
        except OSError as exc:
            logger.error("The state of %s stays with that name, and this node begins without: %s", old, exc)
            return
