"""Remembers the code that one task name has run, and what the comparisons of its earlier runs have shown.

The *names* in a function are its globals, attributes and string constants. Those of the project are matched in lower
case, because a library may store the project's ``headers["Host"]`` under the key "host".
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, NamedTuple

from greenworker.watch.shared_state.changes import Route
from greenworker.watch.shared_state.contents import ATTRIBUTES
from greenworker.watch.shared_state.source import ProjectCode, module_of
from greenworker.watch.shared_state.writers import Writer, writers_in

MAX_FUNCTIONS = 20_000  # A project may compile new code for each run.
HIDDEN_KEY = "[...]"  # replaces a key that could be a customer's data
# A snapshot follows these although no code mentions them: the body of a task, and a function's default arguments.
IMPLICIT_NAMES = ("run", "defaults", "kwdefaults")


class EnteredFunction(NamedTuple):
    code: CodeType
    module: str


class TaskHistory:
    """Holds code and names, but none of the project's objects."""

    def __init__(self, task: str, *, reports_locks: bool) -> None:
        """``reports_locks`` says whether it is a finding that runs would compete for a lock.

        It is set in a worker, because such a task gains nothing from green threads. In tests it is not: the
        code is correct, and tests often replace a shared cache with the local-memory one.
        """
        self.task = task
        self.reports_locks = reports_locks
        self.get_task: Callable[[], Any] | None = None  # returns Celery's task object, once that is known

        # ``add_function`` collects these from the functions that the runs enter.
        self.modules: set[str] = set()
        self.project_modules: set[str] = set()
        self.names_in_code = set(IMPLICIT_NAMES)  # the globals, attributes and strings in those functions
        self.lowercase_project_names: set[str] = set()  # the same for only the project's functions
        self._functions: dict[int, EnteredFunction] = {}  # by the id of the code

        # Each Comparison updates these for the next one.
        self.touched_place_hashes: set[int] = set()  # the places that runs have changed or used
        self.walked_roots: set[str] = set()  # the modules from which a snapshot has begun
        self.roots_with_suspicious_change: set[str] = set()  # in any run so far
        self.values_noted = 0  # in all snapshots together
        self.last_run_was_clean = False  # The last run was compared, and nothing is under suspicion.

    def add_function(self, frame: FrameType, project: ProjectCode) -> None:
        """Note that a run has entered the function of this frame."""
        code = frame.f_code
        # Only functions have this flag. The body of a module or a class, which runs once at import, does not.
        is_function = code.co_flags & inspect.CO_OPTIMIZED
        if not is_function or id(code) in self._functions or len(self._functions) >= MAX_FUNCTIONS:
            return
        module = module_of(frame)
        names = _names_in(code)
        self._functions[id(code)] = EnteredFunction(code, module)
        self.modules.add(module)
        self.names_in_code.update(names)
        if project.owns(frame):
            self.project_modules.add(module)
            # This leads a snapshot to the function and its class, which no code names in ``Feed.objects.fetch()``.
            self.names_in_code.update(code.co_qualname.split("."))
            self.lowercase_project_names.update(map(str.lower, names))

    def expression(self, route: Route) -> str:
        """Return the text for a place, such as "shop.client.headers['host']".

        A key that does not appear in the code could be a customer's data, and is hidden: "shop.clients[...].token".
        """
        root, *steps = route.steps()
        text: str = root.key
        for step in steps:
            is_global = step.parent is root
            # An attribute may be named in any code, including a library's. A key has to be in the project's own.
            is_known_attribute = step.form == ATTRIBUTES and (is_global or step.key in self.names_in_code)
            is_known_key = type(step.key) is str and step.key.lower() in self.lowercase_project_names
            if is_known_attribute:
                text += f".{step.key}"
            elif is_known_key:
                text += f"[{step.key!r}]"
            elif not text.endswith(HIDDEN_KEY):  # Several hidden steps in a row share one "[...]".
                text += HIDDEN_KEY
        return text

    def project_writers(self, place: Route) -> list[Writer]:
        """Return the statements in the project's functions that change something with the name of this place."""
        name = str(place.key).lower()
        if name not in self.lowercase_project_names:
            # The project may assign ``client.token``, a property that stores the value in ``client._token``.
            name = name.removeprefix("_")
        if name not in self.lowercase_project_names:
            return []
        writers = []
        for function in self._functions.values():
            if function.module not in self.project_modules:
                continue
            mentions_name = name in map(str.lower, _names_in(function.code))
            if mentions_name:  # Parsing is slow, so the other functions are skipped.
                writers += _matching_writers(function.code, name, place)
        return writers

    def all_writers(self, place: Route) -> list[Writer]:
        """Return the statements that change something with the name of this place, including those of libraries."""
        if place.key not in self.names_in_code:
            return []
        name = str(place.key).lower()
        writers = []
        for function in self._functions.values():
            mentions_name = place.key in function.code.co_names or place.key in function.code.co_consts
            if mentions_name:
                writers += _matching_writers(function.code, name, place)
        return writers


def _matching_writers(code: CodeType, name: str, place: Route) -> list[Writer]:
    """Return the statements of one function that write to ``name``, and could mean this place by it."""
    writers = [writer for writer in writers_in(code, id(code)) if writer.lowercase_name == name]
    if _may_be_method_of_owner(code, place):
        return writers
    # ``self.token = ...`` in a method of Invoice cannot have changed the token of a Client.
    return [writer for writer in writers if not writer.is_on_self]


def _may_be_method_of_owner(code: CodeType, place: Route) -> bool:
    """Return whether ``self`` in this function could be the owner of the place, judging by the names of classes."""
    enclosing_names = code.co_qualname.split(".")  # such as ["Client", "log_in"]
    for owner_class in place.owner_classes:
        _, _, class_name = owner_class.rpartition(".")
        # For a class attribute, the route only has the metaclass "type", and not the class. So any method may match.
        owner_is_a_class = class_name == "type"
        if owner_is_a_class or class_name in enclosing_names:
            return True
    return False


def _names_in(code: CodeType) -> list[str]:
    """Return the globals, attributes, closure variables and string constants that appear in a function."""
    names = [*code.co_names, *code.co_freevars]
    for constant in code.co_consts:
        if type(constant) is str:
            names.append(constant)
        elif type(constant) is tuple:  # The compiler stores the keywords of ``update(user=...)`` in a tuple.
            names += [element for element in constant if type(element) is str]
    return names
