"""Compares the state of the process before one run, at its waits and after it.

Rules:

* Begin at the modules whose code the task's earlier runs have entered. So the cost depends on the task, and not on the
  size of the project.
* Take a new snapshot for each run, so that it is not blamed for what other runs have done.
* What one run does may be lazy set-up or a refresh. It becomes a finding when a second run does it too.

It collects *changes*, which the snapshot shows, and *uses*: calls on a shared connection, file, lock or setting of the
process, whose state no snapshot can read. Both are stored under a hash of their place, because the history keeps that
for later runs, and must not hold any of the project's data.

The bounds below make it miss objects that are many references away, a change that is undone between two comparisons,
and the waits and uses of connections late in a long run. The snapshot keeps the items of a list or dictionary that the
run drops, so those are freed only when the run ends.
"""

from __future__ import annotations

import linecache
import sys
from collections import defaultdict
from collections.abc import Iterator
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from greenworker.watch.shared_state import objects, resources
from greenworker.watch.shared_state.bookkeeping import Scope, is_bookkeeping
from greenworker.watch.shared_state.calls import (
    BLOCKING_FUNCTIONS,
    CACHE_METHODS,
    PROCESS_WIDE_SETTERS,
    RESETTING_METHODS,
)
from greenworker.watch.shared_state.changes import Change, Holder, Route
from greenworker.watch.shared_state.contents import WRAPPED
from greenworker.watch.shared_state.hazards import (
    CACHE_LOCK,
    CHANGED,
    CONNECTION,
    FILE,
    LOCK,
    NO_LINE,
    PROCESS,
    SAME_CONNECTION,
    SESSION,
    Hazard,
    locate,
    locate_definition,
    locate_frame,
)
from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.judgement import judge
from greenworker.watch.shared_state.returned_connections import SQLALCHEMY_METHODS, ReturnedConnections
from greenworker.watch.shared_state.rules import Rules
from greenworker.watch.shared_state.snapshot import Snapshot
from greenworker.watch.shared_state.source import ACCEPTING_COMMENT, is_at_accepted_line, module_of, package_of
from greenworker.watch.shared_state.variables import read_variable
from greenworker.watch.shared_state.writers import process_wide_calls

# A snapshot has one walk from the project's modules, and one from those of libraries. These numbers bound their cost.
PROJECT_DEPTH = 8  # steps from a module
LIBRARY_DEPTH = 5
MAX_VALUES = 60_000  # for each walk; noting and comparing that many takes about 0.15 s
# Once all snapshots of a task together have noted this many values, the walks skip the modules that look harmless.
VALUES_PER_TASK = 60_000
SHORT_WALK_VALUES = 8_000  # for a third walk, from the project's skipped modules

# A value that a run sets and restores only shows in between. So the state is also compared at some of the run's waits.
MAX_WAITS = 20
MAX_WAITS_AFTER_CLEAN_RUN = 4  # if the task's last comparison has shown nothing
FULLY_COMPARED_WAIT_NUMBERS = (1, 4)  # The first and the fourth wait compare the whole snapshot.
NEAREST_HOLDERS = 300  # The other waits compare only this many objects, nearest to the roots.

MAX_PLACES = 1_000  # that are remembered of one run
ALWAYS_COMPARED_MODULES = {"builtins", "sys", "os", "logging"}
DEFAULT_LOOP_FUNCTIONS = ("get_event_loop", "set_event_loop")  # Inside a running loop, the first stays in C.


class Suspicion(NamedTuple):
    hazard: Hazard
    is_confirmed: bool  # An earlier run has done the same, or once is enough for this kind of hazard.


class Comparison:
    """The comparison of one run. If ``take_snapshot`` is not called, it only learns which code the task runs."""

    def __init__(self, history: TaskHistory, rules: Rules) -> None:
        self._history = history
        self._rules = rules
        self._snapshot = Snapshot(history.project_modules, history.names_in_code)
        self._settings_before = resources.read_process_settings()
        self._compared_waits: set[tuple[int, ...]] = set()  # each as the line numbers of the project's stack
        self._is_connection_class: dict[int, bool] = {}  # by the id of the class
        self._written_cache_keys: set[object] = set()  # in Django's local-memory cache
        self._returned_connections = ReturnedConnections()
        self._asyncio_functions: set[str] = set()  # the names of those in DEFAULT_LOOP_FUNCTIONS that it has entered
        # These three are by the hash of the place.
        self._changes: dict[int, list[Change]] = defaultdict(list)
        self._changed_under_lock: set[int] = set()
        self._uses: dict[int, Hazard] = {}

    def take_snapshot(self) -> None:
        history = self._history
        project_roots: dict[str, Any] = _loaded_modules(history.project_modules)
        library_names = self._library_names(project_roots)
        library_roots = _loaded_modules(library_names)
        if history.get_task is not None:  # An earlier run has found Celery's task object.
            # The name of a root begins the expression in a finding, as in "self.client.key".
            task = history.get_task()
            project_roots["self"] = task
            project_roots["type(self)"] = type(task)

        skipped: set[str] = set()
        if history.values_noted > VALUES_PER_TASK:  # From now on, save the cost of roots that have shown no change.
            skipped = history.walked_roots - history.roots_with_suspicious_change
        history.values_noted += self._snapshot.add(_without(project_roots, skipped), PROJECT_DEPTH, MAX_VALUES)
        history.values_noted += self._snapshot.add(_without(library_roots, skipped), LIBRARY_DEPTH, MAX_VALUES)
        # The project's skipped roots still get a short walk. The snapshot ignores those that it has already visited.
        self._snapshot.add(project_roots, PROJECT_DEPTH, SHORT_WALK_VALUES)
        history.walked_roots.update(project_roots, library_names)

    def _library_names(self, project_modules: dict[str, ModuleType]) -> set[str]:
        """Return the modules whose code the task has run, their packages, and those that the project has imported."""
        names = set(ALWAYS_COMPARED_MODULES)
        for name in self._history.modules:
            names.add(name)
            names.add(package_of(name))  # Settings such as ``stripe.api_key`` are at the top of a package.
        for module in project_modules.values():
            for value in list(objects.attributes_of(module).values()):
                if type(value) is ModuleType:
                    names.add(vars(value).get("__name__", ""))
        return names

    def on_function(self, frame: FrameType) -> None:
        """Learn about a function that the run enters for the first time."""
        history = self._history
        history.add_function(frame, self._rules.project)
        module = module_of(frame)
        if frame.f_code.co_name in DEFAULT_LOOP_FUNCTIONS and package_of(module) == "asyncio":
            self._asyncio_functions.add(frame.f_code.co_name)
        if module not in history.project_modules:
            return
        # A call such as ``random.seed()`` counts as soon as it is in the source, even if this run skips its branch.
        for name, line_number in process_wide_calls(frame.f_code):
            line = locate(frame.f_code, line_number)
            self._uses[hash(line)] = Hazard.at(line, history.task, PROCESS, f"{name}()")
        if history.get_task is None and "celery" in sys.modules:
            # The next snapshot needs the task object behind Celery's proxy. The public ``current_app.current_task``
            # would create a default app as a side effect.
            task = sys.modules["celery"].current_task._get_current_object()
            if task is not None:
                history.get_task = objects.reference_to(task)

    def on_call(self, frame: FrameType, name: str, target: Any) -> None:
        """Look at the call ``target.name(...)``, for one of the names that ``calls`` follows."""
        if name in CACHE_METHODS:
            self._on_cache_call(frame, target)
            return
        if name in SQLALCHEMY_METHODS:
            if self._returned_connections.relies_on_state(frame, name):
                self._note_use(frame, SAME_CONNECTION, "execute()")
            return
        if name == "umask" and resources.only_reads_umask(frame):  # Reading it takes two calls that set it.
            return
        route = self._snapshot.route_to(target)  # Only a shared object, which is older than the run, has a route.
        resets_shared_object = name in RESETTING_METHODS and route is not None  # as in ``generator.seed(1)``
        if name in PROCESS_WIDE_SETTERS or resets_shared_object:
            self._on_process_change(frame, name)
        elif route is not None and self._needs_exclusive_use(target, name):
            # A logging handler protects its stream with a lock of its own.
            is_in_handler = any("logging.Handler" in step.owner_classes for step in route.steps())
            is_lent = any("playhouse.PooledDatabase" in step.owner_classes for step in route.steps())
            if not is_in_handler and not is_lent:
                kind = SESSION if resources.is_session(target) else CONNECTION
                self._note_use(frame, kind, self._history.expression(route))
        elif name in ("close", "__exit__") and resources.is_file(target):
            # A profile function sees neither the arguments nor the result of ``open``, so we look when a file closes.
            path = resources.overwritten_path(target)
            if path:
                self._note_use(frame, FILE, "open()", path)

        # "wait" is listed with the methods of connections, but it also blocks on an event or a subprocess.
        may_block = name in BLOCKING_FUNCTIONS or name == "wait" or self._is_connection(target)
        if may_block:
            self._on_wait(frame)

    def finish(self) -> Iterator[Suspicion]:
        """Compare once more after the run, yield what is suspicious, and remember it for the next run."""
        history = self._history
        self._compare(self._snapshot.holders, is_locked=False)
        touched_by_earlier_runs = history.touched_place_hashes.copy()
        history.touched_place_hashes.update(self._uses.keys(), self._changes.keys())

        for place, hazard in self._uses.items():
            is_repeated = place in touched_by_earlier_runs
            if hazard.kind == FILE and not is_repeated:  # Most files have a new name in each run.
                continue
            # These cannot be lazy set-up.
            once_is_enough = hazard.kind in (CONNECTION, SESSION, CACHE_LOCK, SAME_CONNECTION)
            yield Suspicion(hazard, is_confirmed=is_repeated or once_is_enough)

        for place, changes in self._changes.items():
            if place not in self._changed_under_lock:
                suspicion = self._suspicion_about(changes, is_repeated=place in touched_by_earlier_runs)
                if suspicion is not None:
                    yield suspicion

        has_compared = bool(self._snapshot.holders)
        # Most of ``_changes`` are harmless, so only those count that ``_suspicion_about`` has noted in the history,
        # in this run or in any earlier one.
        has_had_suspicious_change = bool(history.roots_with_suspicious_change)
        history.last_run_was_clean = has_compared and not self._uses and not has_had_suspicious_change

    def _suspicion_about(self, changes: list[Change], *, is_repeated: bool) -> Suspicion | None:
        """Judge this run's changes of one place. ``is_repeated`` says that an earlier run has changed it too."""
        first = changes[0]
        is_lazy_setup = len(changes) == 1 and objects.is_unset(first.old)
        if is_lazy_setup:
            return None
        hazard = judge(self._history, changes)
        if hazard is None:
            return None
        self._history.roots_with_suspicious_change.add(first.route.root_name())
        if first.old is objects.MISSING and not is_repeated:
            return None  # The key of a new entry may be the run's own, as in ``running[task_id]``.
        root = first.route.root_name()
        if not hazard.path and self._is_library(root):
            hazard = hazard._replace(is_inside_library=True)
        elif not hazard.path and (function := self._snapshot.function_with_default(first.route)):
            # No statement names a default argument's value, so point to the function that has it.
            line = locate_definition(function)
            if ACCEPTING_COMMENT.search(linecache.getline(line.path, line.line)):
                return None
            hazard = Hazard.at(line, hazard.task, hazard.kind, hazard.expression)
        return Suspicion(hazard, is_confirmed=is_repeated)

    def _is_library(self, module: str) -> bool:
        path = objects.attributes_of(sys.modules.get(module)).get("__file__")
        return type(path) is str and not self._rules.project.owns_module(module, path)

    def _is_connection(self, target: Any) -> bool:
        class_id = id(type(target))
        if class_id not in self._is_connection_class:
            self._is_connection_class[class_id] = resources.is_connection(target)
        return self._is_connection_class[class_id]

    def _needs_exclusive_use(self, target: Any, method: str) -> bool:
        """Return whether concurrent runs would read each other's replies, or move each other's position in a file."""
        if method == "run_until_complete" and self._is_loop_of_all_green_runs(target):
            # Runs can share that loop, but not a connection on it. Here the loop is the only sign of one.
            return resources.has_asyncio_connection(self._snapshot.holders)
        if self._is_connection(target):
            return resources.is_stream(target)  # Datagrams, as for StatsD, cannot get mixed up.
        return method in ("seek", "readline") and resources.is_file(target)

    def _is_loop_of_all_green_runs(self, loop: Any) -> bool:
        """Return whether the run has got this loop from ``asyncio.get_event_loop()``: see green/aio/default_loop."""
        return self._asyncio_functions == {"get_event_loop"} and resources.is_default_loop(loop)

    def _on_process_change(self, frame: FrameType, name: str) -> None:
        """Note a call such as ``os.umask()`` if the project makes it. Libraries are trusted with most of these."""
        caller = frame
        # Skip a Python wrapper of the same name: ``locale.setlocale`` calls the built-in ``_locale.setlocale``.
        if frame.f_code.co_name == name and frame.f_back is not None:
            caller = frame.f_back
        # Whoever calls these, they change the relative paths, the random numbers or the timeouts of all other runs.
        counts_in_libraries_too = name in ("chdir", "seed", "alarm", "setitimer")
        project = self._rules.project
        if counts_in_libraries_too or project.owns(frame) or project.owns(caller):
            self._note_use(frame, PROCESS, f"{name}()")

    def _on_cache_call(self, frame: FrameType, cache: Any) -> None:
        """Note a lock in Django's local-memory cache, as in ``if cache.add("lock", 1): ...``.

        Each child process has its own cache, and so always gets the lock. Green runs would find it taken.
        """
        if not self._history.reports_locks or "django.LocMemCache" not in objects.class_names(cache):
            return
        method = frame.f_code.co_name
        key = read_variable(frame, "key", None)
        if not objects.is_plain(key):
            key = object()  # Hashing the real key could run the project's code. This one matches no other.

        caller = frame.f_back or frame
        is_ordinary_caching = caller.f_code.co_name in ("get_or_set", "aget_or_set")  # These call ``add`` too.
        takes_lock = method in ("add", "aadd") and not is_ordinary_caching
        # A run that changes one key twice takes it and gives it back: ``set("busy", 1)``, and then ``delete("busy")``.
        releases_lock = key in self._written_cache_keys
        # A deleted key holds no lock. The async ``aadd`` goes on to call ``add``, which must not look like a release.
        if method not in ("delete", "aadd"):
            self._written_cache_keys.add(key)
        if takes_lock or releases_lock:
            self._note_use(frame, CACHE_LOCK, f"cache.{method}()")

    def _on_wait(self, frame: FrameType) -> None:
        """Compare the state at a wait, which is where another green run would see it."""
        holders = self._snapshot.holders
        max_waits = MAX_WAITS
        if self._history.last_run_was_clean:  # Then another thorough look is unlikely to be worth its time.
            max_waits = MAX_WAITS_AFTER_CLEAN_RUN
        if not holders or len(self._compared_waits) >= max_waits:
            return
        # A wait is identified by the project's lines on the stack, so a wait in a loop is compared only once.
        wait = tuple(caller.f_lineno for caller in self._rules.project.frames(frame))
        if not wait or wait in self._compared_waits:
            return
        self._compared_waits.add(wait)
        wait_number = len(self._compared_waits)
        if wait_number not in FULLY_COMPARED_WAIT_NUMBERS:
            holders = holders[:NEAREST_HOLDERS]  # To save time, compare only the objects nearest to the roots.
        if self._history.reports_locks:
            self._note_held_locks(frame)
        self._compare(holders, is_locked=self._rules.is_locked(frame))

    def _note_held_locks(self, frame: FrameType) -> None:
        """Note the shared locks that were free before the run, and are held during this wait."""
        for lock in self._snapshot.locks_free_before_run:
            is_for_logging = "logging.Handler" in lock.route.owner_classes  # Each handler writes under a lock.
            if objects.is_held(lock.get_object()) and not is_for_logging:
                self._note_use(frame, LOCK, self._history.expression(lock.route))

    def _compare(self, holders: list[Holder], *, is_locked: bool) -> None:
        """Collect the changes in ``holders`` and in the process's settings. ``is_locked`` says the run holds a lock."""
        for name, value in resources.read_process_settings().items():
            if value != self._settings_before[name]:
                self._uses[hash(name)] = Hazard.at(NO_LINE, self._history.task, CHANGED, name)
        for holder in holders:
            for change in holder.changes():
                place = _hash_of_place(change.route)
                # The first change decides. A later one, such as a restore, may only show after the lock's release.
                is_first_change = place not in self._changes
                if is_locked and is_first_change:
                    self._changed_under_lock.add(place)
                if len(self._changes) < MAX_PLACES:
                    self._changes[place].append(change)

    def _note_use(self, frame: FrameType, kind: str, expression: str, path: str = "") -> None:
        """Record the first use of a resource, at the project's innermost line. ``path`` tells files apart."""
        place = hash((expression, path))
        if place in self._uses or len(self._uses) >= MAX_PLACES:
            return
        callers = list(self._rules.project.frames(frame))
        if any(is_at_accepted_line(caller) for caller in callers):
            return
        if callers:
            is_about_lock = kind in (LOCK, CACHE_LOCK)
            if not is_about_lock and self._rules.is_locked(frame):
                return  # The project protects the resource with a lock.
            line = locate_frame(callers[0])
        elif kind == CACHE_LOCK:
            line = NO_LINE  # A library's decorator or base class has taken the lock for the task.
        elif kind == SAME_CONNECTION:
            line = NO_LINE  # An async engine runs its statements in a greenlet, whose stack lacks the task's frames.
        else:
            return  # The call is outside the task's own code, as when the worker stores the result.
        self._uses[place] = Hazard.at(line, self._history.task, kind, expression)


def _hash_of_place(route: Route) -> int:
    """Return a number for a place that is the same in each run.

    A step into a wrapper, such as a tuple or a partial, is left out. Its key is a position, which may vary.
    """
    keys = [step.key for step in route.steps() if step.form != WRAPPED]
    return hash(tuple(keys))


def _loaded_modules(names: set[str]) -> dict[str, ModuleType]:
    """Return the imported modules with these names, except those whose state is known to be harmless."""
    modules = {}
    for name in sorted(names):
        if name in sys.modules and not is_bookkeeping(Scope.PACKAGE, [name]):
            modules[name] = sys.modules[name]
    return modules


def _without(roots: dict[str, Any], skipped: set[str]) -> dict[str, Any]:
    return {name: root for name, root in roots.items() if name not in skipped}
