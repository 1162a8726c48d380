"""Compares the state of the process before one run, at its waits and after it.

Rules:

* Begin at the modules whose code the task's earlier runs have entered. So the cost depends on the task, and not on the
  size of the project.
* Take a new snapshot for each run, so that it is not blamed for what other runs have done.
"""

from __future__ import annotations

import csv
import io
import linecache
import locale
import os
import re
import socket
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from types import FrameType, ModuleType
from typing import Any

from greenworker.sharing import objects
from greenworker.sharing.bookkeeping import Scope, is_bookkeeping
from greenworker.sharing.calls import CACHE_METHODS, RESETS, SETTERS, WAITS
from greenworker.sharing.hazards import CACHE_LOCK, CHANGED, CONNECTION, FILE, LOCK, NO_LINE, PROCESS, Hazard, locate
from greenworker.sharing.history import TaskHistory
from greenworker.sharing.rules import Rules
from greenworker.sharing.snapshot import HIDDEN, Change, Snapshot
from greenworker.sharing.source import ACCEPTED, module_of
from greenworker.sharing.variables import read_variable
from greenworker.sharing.writers import global_switches

PROJECT_DEPTH, LIBRARY_DEPTH = 8, 5
MAX_VALUES = 60_000  # for each of the two; noting and comparing that many takes about 0.15 s
VALUES_PER_TASK = 60_000  # after those, the walk from a module that has shown no change ends at FEW_VALUES
FEW_VALUES = 8_000
MAX_WAITS, FEW_WAITS = 20, 4  # at different lines; the latter once a comparison has shown nothing
FULL_WAITS = (1, 4)  # at the others, only the NEAREST objects are compared
NEAREST = 300
MAX_PLACES = 1_000
ALWAYS = {"builtins", "sys", "os", "logging"}
CONNECTIONS = re.compile(
    r"_socket\.socket|sqlalchemy\.(Session|Connection)|pycurl\.Curl|asyncio\.AbstractEventLoop"
    r"|\w*(psycopg|sql|db)\w*\.\w*(connection|cursor)",
    re.IGNORECASE,
)
UMASK_READ = re.compile(r"(\s*)(\w+) *= *(os\.)?umask\(\w+\)\s*(#.*)?\n\1(os\.)?umask\(\2\)\s*(#.*)?\n?")
FILES = frozenset(map(id, (io.TextIOWrapper, io.BufferedWriter, io.BufferedReader, io.BufferedRandom, io.FileIO)))
PROCESS_STATE: dict[str, Callable[[], object]] = {
    "getlocale()": lambda: locale.setlocale(locale.LC_ALL),
    "getdefaulttimeout()": socket.getdefaulttimeout,
    "getrecursionlimit()": sys.getrecursionlimit,
    "field_size_limit()": csv.field_size_limit,
}


class Comparison:
    """One run. Without ``take_snapshot``, it only learns which code the task runs."""

    def __init__(self, history: TaskHistory, rules: Rules, pause: Callable[[], AbstractContextManager[object]]) -> None:
        self._history = history
        self._rules = rules
        self._pause = pause
        self._snapshot = Snapshot(history.project_modules, history.names)
        self._process = {name: read() for name, read in PROCESS_STATE.items()}
        self._waits: set[tuple[int, ...]] = set()
        self._is_connection: dict[int, bool] = {}  # by the id of a class
        self._cached_keys: set[object] = set()  # that the run has set in the local-memory cache
        # These three go by the hash of a place.
        self._changes: dict[int, list[Change]] = defaultdict(list)
        self._locked: set[int] = set()
        self._uses: dict[int, Hazard] = {}

    def take_snapshot(self) -> None:
        history = self._history
        roots: dict[str, Any] = _modules(history.project_modules)
        values = [each for module in roots.values() for each in list(objects.attributes_of(module).values())]
        others = {vars(each).get("__name__", "") for each in values if type(each) is ModuleType}
        others |= ALWAYS | history.modules | {name.partition(".")[0] for name in history.modules}
        if history.get_task is not None:
            roots |= {"self": history.get_task(), "type(self)": type(history.get_task())}
        quiet = history.known_roots - history.suspect_roots if history.values_noted > VALUES_PER_TASK else set()
        for group, depth in (roots, PROJECT_DEPTH), (_modules(others), LIBRARY_DEPTH):
            wanted = {name: root for name, root in group.items() if name not in quiet}
            history.values_noted += self._snapshot.add(wanted, depth, MAX_VALUES)
        self._snapshot.add(roots, PROJECT_DEPTH, FEW_VALUES)
        history.known_roots.update(roots, others)

    def on_function(self, frame: FrameType) -> None:
        history = self._history
        history.add_function(frame, self._rules.project)
        if module_of(frame) not in history.project_modules:
            return
        for name, number in global_switches(frame.f_code):
            line = locate(frame.f_code, module_of(frame), number)
            self._uses[hash(line)] = Hazard(history.task, PROCESS, f"{name}()", False, False, *line)
        if history.get_task is None and "celery" in sys.modules:
            task = sys.modules["celery"].current_task._get_current_object()  # its proxies have no public way
            history.get_task = None if task is None else objects.reference_to(task)

    def on_call(self, frame: FrameType, name: str, target: Any) -> None:
        if name in CACHE_METHODS:
            self._on_cache_call(frame, target)
            return
        if name == "umask" and _only_reads_umask(frame):
            return
        kind = id(type(target))
        if kind not in self._is_connection:
            self._is_connection[kind] = any(map(CONNECTIONS.fullmatch, objects.class_names(target)))
        route = self._snapshot.route_to(target)
        is_dialog = _is_stream(target) if self._is_connection[kind] else kind in FILES and name in ("seek", "readline")
        if name in SETTERS or (name in RESETS and route):
            caller = frame.f_back if frame.f_code.co_name == name else frame  # as ``locale`` wraps ``_locale``
            if name in ("chdir", "seed") or self._rules.project.owns(caller or frame):
                self._note_use(frame, PROCESS, f"{name}()")
        elif route and is_dialog:
            if not any("logging.Handler" in step.owner for step in route.steps()):  # a handler has a lock
                self._note_use(frame, CONNECTION, self._history.expression(route))
        elif kind in FILES and name in ("close", "__exit__") and (path := _written_path(target)):
            self._note_use(frame, FILE, "open()", path)
        if name in WAITS or name == "wait" or self._is_connection[kind]:
            self._on_wait(frame)

    def finish(self) -> Iterator[tuple[Hazard, bool]]:
        """Yield what is suspicious, and whether an earlier run has done the same."""
        self._compare(None, is_locked=False)
        earlier = self._history.suspects.copy()
        self._history.suspects.update(self._uses, self._changes)
        for place, hazard in self._uses.items():
            if place in earlier or hazard.kind != FILE:  # most files have a new name in each run
                yield hazard, place in earlier or hazard.kind in (CONNECTION, CACHE_LOCK)
        for place, changes in self._changes.items():
            old = changes[0].old
            is_lazy = len(changes) == 1 and (old is None or old is objects.MISSING)
            is_new_entry = old is objects.MISSING and place not in earlier  # its key may be the run's own
            if not (is_lazy or place in self._locked) and (found := self._history.judge(changes)):
                self._history.suspect_roots.add(changes[0].route.steps()[0].key)
                if not is_new_entry:
                    yield found, place in earlier
        self._history.is_quiet = bool(self._snapshot.holders) and not (self._uses or self._history.suspect_roots)

    def _on_cache_call(self, frame: FrameType, cache: Any) -> None:
        """Report a lock in the local-memory cache. A child always gets it, but green runs would find it taken."""
        if not self._history.minds_locks or "django.LocMemCache" not in objects.class_names(cache):
            return
        method = frame.f_code.co_name
        key = read_variable(frame, "key", None)
        key = key if objects.is_plain(key) else object()
        is_caching = (frame.f_back or frame).f_code.co_name in ("get_or_set", "aget_or_set")
        is_release = key in self._cached_keys  # a run that changes one key twice takes it, and gives it back
        is_lock = is_release or (method in ("add", "aadd") and not is_caching)
        if method not in ("delete", "aadd"):  # the latter goes on to call ``add``
            self._cached_keys.add(key)
        if is_lock:
            self._note_use(frame, CACHE_LOCK, f"cache.{method}()")

    def _on_wait(self, frame: FrameType) -> None:
        if not self._snapshot.holders or len(self._waits) >= (FEW_WAITS if self._history.is_quiet else MAX_WAITS):
            return
        lines = tuple(each.f_lineno for each in self._rules.project.frames(frame))
        if lines and lines not in self._waits:
            self._waits.add(lines)
            count = None if len(self._waits) in FULL_WAITS else NEAREST
            for route, get_lock in self._snapshot.free_locks if self._history.minds_locks else ():
                if objects.is_held(get_lock()) and "logging.Handler" not in route.owner:
                    self._note_use(frame, LOCK, self._history.expression(route))
            with self._pause():
                self._compare(count, is_locked=self._rules.is_locked(frame))

    def _compare(self, count: int | None, *, is_locked: bool) -> None:
        for name, read in PROCESS_STATE.items():
            if read() != self._process[name]:
                self._uses[hash(name)] = Hazard(self._history.task, CHANGED, name, False, False, *NO_LINE)
        for holder in self._snapshot.holders[:count]:
            for change in holder.changes():
                place = hash(tuple(step.key for step in change.route.steps() if step.form != HIDDEN))
                if is_locked and place not in self._changes:
                    self._locked.add(place)
                if len(self._changes) < MAX_PLACES:
                    self._changes[place].append(change)

    def _note_use(self, frame: FrameType, kind: str, expression: str, path: str = "") -> None:
        place = hash((expression, path))
        if place in self._uses or len(self._uses) >= MAX_PLACES:
            return
        callers = list(self._rules.project.frames(frame))
        lines = (linecache.getline(each.f_code.co_filename, each.f_lineno) for each in callers)
        if any(map(ACCEPTED.search, lines)):
            return
        if callers and (kind in (LOCK, CACHE_LOCK) or not self._rules.is_locked(frame)):
            line = locate(callers[0].f_code, module_of(callers[0]), callers[0].f_lineno)
            self._uses[place] = Hazard(self._history.task, kind, expression, False, False, *line)
        elif kind == CACHE_LOCK:  # a library's decorator or base class has taken it
            self._uses[place] = Hazard(self._history.task, kind, expression, False, False, *NO_LINE)


def _modules(names: set[str]) -> dict[str, ModuleType]:
    wanted = (name for name in sorted(names) if not is_bookkeeping(Scope.PACKAGE, [name]))
    return {name: sys.modules[name] for name in wanted if name in sys.modules}


def _only_reads_umask(frame: FrameType) -> bool:
    """Python can only read the umask by setting it. No green run can start if the next line restores it."""
    path = frame.f_code.co_filename
    before, line, after = (linecache.getline(path, frame.f_lineno + offset) for offset in (-1, 0, 1))
    return bool(UMASK_READ.fullmatch(before + line) or UMASK_READ.fullmatch(line + after))


def _is_stream(connection: Any) -> bool:
    """Datagrams, as for StatsD, do not get mixed up."""
    is_socket = issubclass(type(connection), socket.SocketType)
    return not is_socket or vars(socket.SocketType)["type"].__get__(connection) == socket.SOCK_STREAM


def _written_path(file: Any) -> str | None:
    while id(type(file)) in FILES and type(file) is not io.FileIO:
        file = file.buffer if type(file) is io.TextIOWrapper else file.raw
    is_written = type(file) is io.FileIO and file.mode in ("wb", "xb", "rb+")
    return file.name if is_written and type(file.name) is str and file.name != os.devnull else None
