"""Walks from some modules to the objects within a few steps of them, and notes what each of those holds.

Rules:

* Run no code of the project: never hash or compare an unknown object.
* Refer to objects weakly where Python allows that, so that a file which a run drops is closed on time.
"""

from __future__ import annotations

import threading
import types
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.bookkeeping import Scope, is_bookkeeping
from greenworker.watch.shared_state.changes import SCALAR_TYPE_IDS, Holder, Route, SeenContents, safe_key
from greenworker.watch.shared_state.contents import (
    ATTRIBUTES,
    MAX_ITEMS,
    WRAPPED,
    ContentReader,
    Contents,
    is_large,
    readers_for,
)
from greenworker.watch.shared_state.source import package_of

COST_OF_OBJECT = 10  # Each object counts as this many values, besides those that it holds.


@dataclass(slots=True)
class VisitedObject:
    route: Route
    get_object: Callable[[], Any]  # made by ``objects.reference_to``


class ClassLayout(NamedTuple):
    """What the walk needs to know about the instances of one class."""

    class_names: tuple[str, ...]  # including those of its bases
    readers: list[ContentReader]  # empty if the walk does not look inside
    has_attributes: bool
    is_mutex: bool


class Snapshot:
    """The shared objects as they were before one run."""

    def __init__(self, project_modules: set[str], names_in_code: set[str]) -> None:
        """``names_in_code`` are the names and strings that appear in the code that the task runs."""
        self.holders: list[Holder] = []  # Those nearest to the roots come first.
        self.locks_free_before_run: list[VisitedObject] = []
        self._visited: dict[int, VisitedObject] = {}  # by the id of the object
        self._project_modules = project_modules
        self._project_packages = {package_of(module) for module in project_modules}
        self._names_in_code = names_in_code
        self._layouts: dict[int, ClassLayout] = {}  # by the id of the class

    def add(self, roots: dict[str, Any], max_depth: int, max_values: int) -> int:
        """Walk from the roots, breadth first, and return how many values were noted."""
        values_noted = 0
        queue: deque[tuple[Route, Any, int]] = deque()  # Each entry is a route, its object and its depth.
        for name, root in roots.items():
            queue.append((Route(parent=None, key=name), root, 0))

        while queue and values_noted < max_values:
            route, target, depth = queue.popleft()
            if id(target) in self._visited:
                continue
            visited = VisitedObject(route, objects.reference_to(target))
            self._visited[id(target)] = visited
            layout = self._layout_of(target)
            if layout.is_mutex and not objects.is_held(target):
                self.locks_free_before_run.append(visited)  # If it is held at a wait, the run has probably taken it.
            if depth >= max_depth:
                continue

            # The items of a bare list or dictionary belong to the object that has the container.
            owner_classes = layout.class_names if layout.has_attributes else route.owner_classes
            is_project_module = depth == 0 and route.key in self._project_modules
            for reader in layout.readers:  # An object may have several, such as one for attributes and one for items.
                contents = _read_unless_large(reader, target)
                if contents is None:
                    continue
                keys, values = contents
                values_noted += len(values) + COST_OF_OBJECT  # Reading even an empty object takes time.
                if reader.form == WRAPPED:  # A tuple or a partial is only passed through, and adds no depth.
                    next_depth = depth
                else:
                    next_depth = depth + 1
                    seen = SeenContents.of(keys, values)
                    self.holders.append(Holder(route, owner_classes, visited.get_object, reader, seen))
                for key, value in self._entries_to_follow(contents, reader.form, is_project_module):
                    next_route = Route(route, safe_key(key), reader.form, owner_classes)
                    queue.append((next_route, value, next_depth))
        return values_noted

    def route_to(self, target: Any) -> Route | None:
        """Return the route to an object, or None if the walk has not met it, as for one that the run has created."""
        visited = self._visited.get(id(target))
        if visited is None:
            return None
        if visited.get_object() is not target:  # A new object has got the id of one that was freed.
            return None
        return visited.route

    def function_with_default(self, place: Route) -> types.FunctionType | None:
        """Return the function that has a place in one of its default arguments, if any."""
        owners = {id(step.parent) for step in place.steps() if step.key in ("defaults", "kwdefaults")}
        for holder in reversed(self.holders):
            if id(holder.route) in owners and type(function := holder.get_object()) is types.FunctionType:
                return function
        return None

    def _entries_to_follow(self, contents: Contents, form: str, is_project_module: bool) -> Iterator[tuple[Any, Any]]:
        """Yield the keys and values at which the walk goes on.

        Following every attribute would reach most of the process. So an attribute is only followed if the task's code
        uses its name, or if it is a global of the project that holds data.
        """
        keys, values = contents
        for key, value in zip(keys, values, strict=False):
            if form == ATTRIBUTES:
                is_used = type(key) is str and key in self._names_in_code
                is_global_data = is_project_module and not callable(value)
                if not is_used and not is_global_data:
                    continue
            is_scalar = id(type(value)) in SCALAR_TYPE_IDS  # A number, a string or a date leads nowhere.
            if not is_scalar and self._is_worth_a_visit(key, value):
                yield key, value

    def _is_worth_a_visit(self, key: Any, value: Any) -> bool:
        if type(value) is types.FunctionType:  # The project's functions may keep state in closures and defaults.
            return type(value.__module__) is str and value.__module__ in self._project_modules
        is_module = issubclass(type(value), types.ModuleType)  # The modules that matter are roots already.
        if is_module or id(value) in self._visited:
            return False
        is_per_thread = type(key) is int and key == threading.get_ident()  # as in ``clients[get_ident()]``
        is_python_internal = type(key) is str and key.endswith("__")  # such as ``__builtins__``
        return not is_per_thread and not is_python_internal

    def _layout_of(self, target: Any) -> ClassLayout:
        cls = type(target)
        if id(cls) not in self._layouts:
            class_names = objects.class_names(target)
            own_class = objects.class_name(cls)
            readers: list[ContentReader] = []
            if not self._is_safe_to_share(own_class, class_names):  # Without readers, the walk does not look inside.
                readers.extend(readers_for(cls))
            self._layouts[id(cls)] = ClassLayout(
                class_names=tuple(class_names),
                readers=readers,
                has_attributes=any(reader.form == ATTRIBUTES for reader in readers),
                is_mutex=own_class in objects.MUTEXES,
            )
        return self._layouts[id(cls)]

    def _is_safe_to_share(self, own_class: str, class_names: list[str]) -> bool:
        """Return whether a class is made for concurrent use, like a library's pool or a thread-local."""
        if is_bookkeeping(Scope.PACKAGE, [own_class]):
            return True
        # A name such as "ClientPool" proves nothing if the project has written the class itself.
        library_classes = [name for name in class_names if package_of(name) not in self._project_packages]
        if is_bookkeeping(Scope.CLASS, library_classes):
            return True
        return any(name.endswith(objects.PER_THREAD_CLASS_SUFFIXES) for name in library_classes)


def _read_unless_large(reader: ContentReader, target: Any) -> Contents | None:
    """Return an object's contents, or None if it has too many items. Attributes are always read."""
    if reader.form == ATTRIBUTES:
        return reader.read(target)
    if is_large(target):
        return None
    keys, values = reader.read(target)
    if len(values) > MAX_ITEMS:  # The size of an object that is written in C only shows now.
        return None
    return keys, values
