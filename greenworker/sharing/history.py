"""Remembers the code that one task name has run and the places that it has changed, and judges those changes.

Rule: what one run does may be lazy set-up or a refresh. It becomes a finding when a second run does it too.
"""

from __future__ import annotations

import datetime
import re
import time
from collections import defaultdict
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from greenworker.base.units import DAY
from greenworker.sharing.hazards import CHANGED, NO_LINE, Hazard, locate
from greenworker.sharing.objects import MISSING, TASK_CLASS, is_same
from greenworker.sharing.snapshot import ATTRIBUTES, HIDDEN, Change, Route
from greenworker.sharing.source import module_of
from greenworker.sharing.writers import Writer, writers_in

MAX_FUNCTIONS = 20_000  # a project may compile code for each run
BALANCER_COOKIE = re.compile(
    r"AWS[AE]LB|__?cf|GCI?LB|BIGip|.*Affinity|SERVERID|INGRESSCOOKIE|route|incap_|ak_bmsc|bm_", re.I
)
MEASUREMENTS = (float, datetime.datetime, datetime.timedelta)


class TaskHistory:
    """Holds code and names, but none of the project's objects."""

    def __init__(self, task: str) -> None:
        self.task = task
        self.get_task: Callable[[], Any] | None = None
        self.modules: set[str] = set()
        self.project_modules: set[str] = set()
        self.suspects: set[int] = set()  # the hashes of what runs have changed
        self._functions: dict[int, tuple[CodeType, str]] = {}  # by id, with the module
        self._unindexed: list[tuple[CodeType, str]] = []
        self._users: dict[str, list[tuple[CodeType, str]]] = defaultdict(list)  # of each name, in lower case

    def add_function(self, frame: FrameType, is_project: Callable[[FrameType], bool]) -> None:
        code = frame.f_code
        if id(code) not in self._functions and len(self._functions) < MAX_FUNCTIONS and code.co_flags & 1:
            module = module_of(frame)
            self._functions[id(code)] = code, module
            self._unindexed.append((code, module))
            self.modules.add(module)
            if is_project(frame):
                self.project_modules.add(module)

    def judge(self, changes: list[Change]) -> Hazard | None:
        """Return the finding for one run's changes of one place, unless they look harmless."""
        route, old, new = changes[0].route, changes[0].old, changes[-1].new
        steps = route.steps()
        names = [step.key.lower() for step in steps[1:] if type(step.key) is str]
        if route.form == ATTRIBUTES and TASK_CLASS in route.owner and type(old) is not list:
            return None  # see isolation/task_attributes
        if "http.CookieJar" in route.owner and BALANCER_COOKIE.match(str(route.key)):
            return None
        if (len(changes) == 1 and type(new) in MEASUREMENTS) or (type(new) is int and abs(new - time.time()) < DAY):
            return None
        if any(each.is_accepted for name in names for each in self._writers(name, in_project=True)):
            return None
        own = self._nearest_writers(steps, in_project=True)
        methods = {each.method for each in own}
        if type(old) is list:
            is_harmless = "clear" not in methods if new is MISSING else "borrow" in methods
        elif (old is MISSING) != (new is MISSING):
            is_harmless = self.expression(route).endswith("[...]")  # an entry of a cache comes or goes
        elif all(is_same(each.old, each.new) for each in changes):
            is_harmless = not any(each.is_input for each in own) if own else steps[0].key not in self.project_modules
        elif type(new) in (int, *MEASUREMENTS):
            writers = own or self._nearest_writers(steps, in_project=False)
            is_harmless = all(each.is_bookkeeping for each in writers) and (
                bool(writers) or steps[0].key not in self.project_modules
            )
        else:
            is_harmless = bool(own) and all(each.is_bookkeeping and not each.is_input for each in own)
        if is_harmless:
            return None
        line = locate(own[0].code, self._functions[id(own[0].code)][1], own[0].line) if own else NO_LINE
        return Hazard(self.task, CHANGED, self.expression(route), False, False, *line)

    def expression(self, route: Route) -> str:
        """Name a place. A key that the project's code does not spell out could be data, and is left out."""
        root, *steps = route.steps()
        text: str = root.key
        for step in steps:
            name = step.key if type(step.key) is str else ""
            users = self._users_of(name.lower()) if name else []
            if step.form == ATTRIBUTES and (users or step is steps[0] or name.endswith("defaults")):
                text += f".{name}"
            elif step.form != HIDDEN and any(module in self.project_modules for _, module in users):
                text += f"[{name!r}]"
            elif not text.endswith("[...]"):
                text += "[...]"
        return text

    def _nearest_writers(self, steps: list[Route], *, in_project: bool) -> list[Writer]:
        """Return the writers of the place itself, or else those of the container in which it is."""
        for step in reversed(steps[1:]):
            classes = {name.rpartition(".")[2] for name in step.owner}
            writers = self._writers(str(step.key).lower(), in_project=in_project)
            writers = [
                each
                for each in writers
                if not each.is_on_self or "type" in classes or classes & set(each.code.co_qualname.split("."))
            ]
            if writers or step.form == ATTRIBUTES:
                return writers
        return []

    def _writers(self, name: str, *, in_project: bool) -> list[Writer]:
        codes = [code for code, module in self._users_of(name) if (module in self.project_modules) == in_project]
        return [
            each._replace(code=code)
            for code in codes
            for each in writers_in(code, code.co_filename)
            if each.name == name
        ]

    def _users_of(self, name: str) -> list[tuple[CodeType, str]]:
        for code, module in self._unindexed:
            for each in code.co_names + code.co_freevars + code.co_consts:
                if type(each) is str:
                    self._users[each.lower()].append((code, module))
        self._unindexed.clear()
        return self._users.get(name, [])
