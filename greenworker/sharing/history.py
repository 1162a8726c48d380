"""Remembers the code that one task name has run and the places that it has changed, and judges those changes.

Rule: what one run does may be lazy set-up or a refresh. It becomes a finding when a second run does it too.
"""

from __future__ import annotations

import datetime
import dis
import inspect
import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any

from greenworker.base.units import DAY
from greenworker.sharing.bookkeeping import Scope, is_bookkeeping
from greenworker.sharing.hazards import CHANGED, NO_LINE, Hazard, locate
from greenworker.sharing.objects import MISSING, TASK_CLASS, is_same
from greenworker.sharing.snapshot import ATTRIBUTES, Change, Route
from greenworker.sharing.source import ProjectCode, module_of
from greenworker.sharing.writers import Writer, writers_in

MAX_FUNCTIONS = 20_000  # a project may compile code for each run
MEASUREMENTS = (float, datetime.datetime, datetime.timedelta)


class TaskHistory:
    """Holds code and names, but none of the project's objects."""

    def __init__(self, task: str, *, minds_locks: bool = False) -> None:
        """A worker ``minds_locks``, and a test suite does not.

        A wait under a lock is correct but slow, and tests put the local-memory cache in the place of a shared one.
        """
        self.task = task
        self.minds_locks = minds_locks
        self.get_task: Callable[[], Any] | None = None
        self.modules: set[str] = set()
        self.project_modules: set[str] = set()
        self.suspects: set[int] = set()  # the hashes of what runs have changed
        self.known_roots: set[str] = set()  # the modules from which a snapshot has begun
        self.suspect_roots: set[str] = set()
        self.values_noted = 0
        self.is_quiet = False  # its last run was compared, and nothing is under suspicion
        self.names = {"run", "defaults", "kwdefaults"}  # and all that its functions spell out
        self._project_names: set[str] = set()  # in lower case, as headers are stored
        self._functions: dict[int, tuple[CodeType, str]] = {}  # by id, with the module

    def add_function(self, frame: FrameType, project: ProjectCode) -> None:
        code = frame.f_code
        is_import = not code.co_flags & inspect.CO_OPTIMIZED
        if id(code) in self._functions or is_import or len(self._functions) >= MAX_FUNCTIONS:
            return
        module = module_of(frame)
        self._functions[id(code)] = code, module
        self.modules.add(module)
        self.names.update(_names_in(code))
        if project.owns(frame):
            self.project_modules.add(module)
            self._project_names.update(map(str.lower, _names_in(code)))

    def read_names(self) -> set[str]:
        """Return the names that the project's functions have spelled out, except attributes that they also assign."""
        names: set[str] = set()
        assigned = set()
        for code, module in self._functions.values():
            if module in self.project_modules:
                names.update(_names_in(code))
                assigned |= _assigned_attributes(code)
        return names - assigned

    def judge(self, changes: list[Change]) -> Hazard | None:
        """Return the finding for one run's changes of one place, unless they look harmless."""
        route = changes[0].route
        if _is_known_habit(changes) or any(each.is_accepted for step in route.steps() for each in self._writers(step)):
            return None
        writers = self._nearest_writers(route)
        if (not writers and self._is_scratch_data(route)) or self._is_harmless(changes, writers):
            return None
        line = locate(*self._functions[id(writers[0].code)], writers[0].line) if writers else NO_LINE
        return Hazard(self.task, CHANGED, self.expression(route), False, False, *line)

    def expression(self, route: Route) -> str:
        """Name a place. A key that the project's code does not spell out could be data, and is left out."""
        root, *steps = route.steps()
        text: str = root.key
        for step in steps:
            if step.form == ATTRIBUTES and (step.key in self.names or step is steps[0]):
                text += f".{step.key}"
            elif type(step.key) is str and step.key.lower() in self._project_names:
                text += f"[{step.key!r}]"
            elif not text.endswith("[...]"):
                text += "[...]"
        return text

    def _is_harmless(self, changes: list[Change], writers: list[Writer]) -> bool:
        route, old, _ = changes[0]
        new = changes[-1].new
        is_redirected = route.key in ("stdout", "stderr") and f"redirect_{route.key}" in self.names  # for this run only
        # Newer Pythons replace a logger's list when a run removes its own handler.
        is_copied = route.key == "handlers" and "logging.Logger" in route.owner and type(old) is tuple
        if is_redirected or (is_copied and self._project_names.isdisjoint(["handlers", "basicconfig"])):
            return not writers
        if type(old) is list:
            methods = {each.method for each in writers}
            return "clear" not in methods if new is MISSING else "borrow" in methods
        if (old is MISSING) != (new is MISSING):
            return self.expression(route).endswith("[...]")  # an entry of a cache comes or goes
        if all(is_same(each.old, each.new) for each in changes):
            is_in_library = route.steps()[0].key not in self.project_modules
            return not any(each.is_input for each in writers) if writers else is_in_library
        if type(new) in (int, *MEASUREMENTS):
            writers = [each for each in writers or self._nearest_writers(route, in_project=False) if not each.method]
            if "type.type" in route.owner and route.form == ATTRIBUTES:
                writers = [each for each in writers if not each.is_on_self]  # that is an instance's of the same name
            return all(each.is_bookkeeping for each in writers) if writers else "collections.Counter" in route.owner
        return bool(writers) and all(each.is_bookkeeping and not each.is_input for each in writers)

    def _is_scratch_data(self, route: Route) -> bool:
        for step in route.steps():
            if is_bookkeeping(Scope.SCRATCH, step.owner_names(), step.key):
                return step is not route or str(route.key).lower() not in self._project_names
        return False

    def _nearest_writers(self, route: Route, *, in_project: bool = True) -> list[Writer]:
        """Return the writers of the place itself, or else those of the container in which it is."""
        writers = list(self._writers(route, in_project=in_project))
        if writers or route.form == ATTRIBUTES or route.parent is None:
            return writers
        return self._nearest_writers(route.parent, in_project=in_project)

    def _writers(self, step: Route, *, in_project: bool = True) -> Iterator[Writer]:
        name = str(step.key).lower()
        if in_project:
            name = name if name in self._project_names else name.removeprefix("_")  # behind a property
        if name not in self._project_names if in_project else step.key not in self.names:
            return
        classes = {each.rpartition(".")[2] for each in step.owner}
        for code, module in self._functions.values():
            if in_project:
                is_user = module in self.project_modules and name in map(str.lower, _names_in(code))
            else:
                is_user = step.key in code.co_names or step.key in code.co_consts
            for writer in writers_in(code, id(code)) if is_user else ():
                is_of_other_class = writer.is_on_self and classes.isdisjoint(["type", *code.co_qualname.split(".")])
                if writer.name == name and not is_of_other_class:
                    yield writer


def _names_in(code: CodeType) -> list[str]:
    constants = [inner for each in code.co_consts for inner in (each if type(each) is tuple else [each])]
    return [*code.co_names, *code.co_freevars, *(each for each in constants if type(each) is str)]


@lru_cache(maxsize=1_000)
def _assigned_attributes(code: CodeType) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR"}


def _is_known_habit(changes: list[Change]) -> bool:
    route, old, new = changes[0]
    if route.form == ATTRIBUTES and TASK_CLASS in route.owner:
        return type(old) is not list  # see isolation/repairs/task_attributes
    if is_bookkeeping(Scope.PLACE, route.owner_names(), route.key):
        return True
    if "logging.Logger" in route.owner and route.key == "handlers" and type(old) is list:
        return len(changes) == 1 and old[:-1] == new  # the run removes its own: see isolation/repairs/run_output
    is_timestamp = type(new) is int and time.time() - DAY < new < time.time() + DAY
    return is_timestamp or (type(new) in MEASUREMENTS and len(changes) == 1)
