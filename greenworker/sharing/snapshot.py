"""Notes what the objects within a few steps of some modules hold, and finds what has changed since.

Rules:

* Run no code of the project: read through the built-in base class, and never hash or compare an unknown object.
* Copy a container in one call of C code, which no other thread interrupts.
* Look at a container's length first. A reference to an item writes to it, so a child would copy the item's page.
* Refer to objects weakly where Python allows that, so that a file which a run drops is closed on time.
"""

from __future__ import annotations

import datetime
import functools
import gc
import io
import threading
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from greenworker.sharing import objects
from greenworker.sharing.bookkeeping import Scope, is_bookkeeping
from greenworker.sharing.objects import MISSING

MAX_ITEMS = 2_000  # a larger container is a table or a cache
MAX_BYTES = 100_000  # that are compared of a buffer
ATTRIBUTES, ITEMS, SEQUENCE, HIDDEN = "attributes", "items", "sequence", "hidden"  # the last is only passed through
VALUES = objects.PLAIN_TYPES | {id(types.NoneType), id(datetime.datetime), id(datetime.timedelta)}
LAZY_IMPORT = getattr(types, "LazyImportType", None)  # since Python 3.15
KEPT = VALUES | {id(LAZY_IMPORT)}
CACHED_FUNCTION = type(functools.cache(id))
WRAPPERS = (tuple, types.MethodType, staticmethod, classmethod, functools.partial, CACHED_FUNCTION, ContextVar)
CONTAINERS: tuple[Any, ...] = (dict, list, tuple, set, deque)

Contents = tuple[Iterable[Any], list[Any]]  # keys and values
Reader = Callable[[Any], Contents]


class Route(NamedTuple):
    """The last step on the way to an object. ``owner`` names the classes of the nearest object with attributes."""

    parent: Route | None
    key: Any
    form: str = ATTRIBUTES
    owner: tuple[str, ...] = ()

    def steps(self) -> list[Route]:
        return [self] if self.parent is None else [*self.parent.steps(), self]

    def owner_names(self) -> tuple[str, ...]:
        """Return ``owner``, and for a module or one of its globals also the module's name."""
        root = self.parent or self
        return (*self.owner, root.key) if root.parent is None else self.owner


class Change(NamedTuple):
    """Two values of a place. An object appears as a tuple of its id, and a container that has lost items as a list."""

    route: Route
    old: Any
    new: Any


class Seen(NamedTuple):
    """The contents of an object at one time. Of the values, only the plain ones and lazy imports are kept."""

    keys: Iterable[Any]
    ids: list[int]
    plain: list[Any]

    @classmethod
    def of(cls, keys: Iterable[Any], values: list[Any]) -> Seen:
        return cls(keys, list(map(id, values)), [each for each in values if id(type(each)) in KEPT])

    def marks(self) -> dict[Any, Any]:
        plain = {id(each): MISSING if type(each) is LAZY_IMPORT else each for each in self.plain}
        return {_key(key): plain.get(each, (each,)) for key, each in zip(self.keys, self.ids, strict=False)}


@dataclass(slots=True)
class Holder:
    """The attributes or the items of one object, as they were last seen."""

    route: Route
    form: str
    owner: tuple[str, ...]
    get: Callable[[], Any]
    read: Reader
    seen: Seen

    def changes(self) -> Iterator[Change]:
        target = self.get()
        if type(target) is object:  # it has been freed
            return
        if self.form != ATTRIBUTES and _is_large(target):
            return
        keys, values = self.read(target)
        if list(map(id, values)) == self.seen.ids or len(values) > MAX_ITEMS:
            return
        old = self.seen.marks()
        self.seen = Seen.of(keys, values)
        new = self.seen.marks()
        if self.form == SEQUENCE:
            if not old.items() <= new.items():
                yield Change(self.route, list(old.values()), list(new.values()))
            return
        if self.form == ITEMS and old and old.keys().isdisjoint(new):
            yield Change(self.route, list(old), MISSING)
        for key in old | new:
            before, after = old.get(key, MISSING), new.get(key, MISSING)
            if before is not after and not (type(before) is tuple and before == after):
                yield Change(Route(self.route, key, self.form, self.owner), before, after)


class Snapshot:
    """Lasts for one run. ``routes`` has the way to each object by its id, and ``holders`` the nearest first."""

    def __init__(self, project_modules: set[str], names: set[str]) -> None:
        self.holders: list[Holder] = []
        self.routes: dict[int, tuple[Route, Callable[[], Any]]] = {}
        self.free_locks: list[tuple[Route, Callable[[], Any]]] = []
        self._project_modules = project_modules
        self._names = names
        self._packages = {name.partition(".")[0] for name in project_modules}
        self._layouts: dict[int, tuple[tuple[str, ...], list[tuple[str, Reader]]]] = {}  # by the id of a class

    def add(self, roots: dict[str, Any], depth: int, max_values: int) -> int:
        """Walk from the roots, breadth first, and return how many values were noted.

        Follow the project's global objects, and beyond those only the attributes that the task's code names.
        """
        noted = 0
        queue = deque((Route(None, name), root, 0) for name, root in roots.items())
        while queue and noted < max_values:
            route, target, distance = queue.popleft()
            if id(target) in self.routes:
                continue
            get = objects.reference_to(target)
            self.routes[id(target)] = route, get
            classes, readers = self._layout(target)
            if classes[0] in objects.MUTEXES and not objects.is_held(target):
                self.free_locks.append((route, get))
            owner = classes if readers and readers[0][0] == ATTRIBUTES else route.owner
            for form, read in readers if distance < depth else ():
                if form != ATTRIBUTES and _is_large(target):
                    continue
                keys, values = read(target)
                if len(values) > MAX_ITEMS and form != ATTRIBUTES:
                    continue
                noted += len(values) + 10
                if form != HIDDEN:
                    self.holders.append(Holder(route, form, owner, get, read, Seen.of(keys, values)))
                is_global = distance == 0 and route.key in self._project_modules
                for key, value in zip(keys, values, strict=False):
                    is_named = form != ATTRIBUTES or (type(key) is str and key in self._names)
                    is_wanted = is_named or (is_global and not callable(value))
                    if is_wanted and id(type(value)) not in VALUES and self._is_worth_a_visit(key, value):
                        queue.append((Route(route, _key(key), form, owner), value, distance + (form != HIDDEN)))
        return noted

    def route_to(self, target: Any) -> Route | None:
        route, get = self.routes.get(id(target), (None, object))
        return route if get() is target else None

    def _is_worth_a_visit(self, key: Any, value: Any) -> bool:
        if type(value) is types.FunctionType:
            return type(value.__module__) is str and value.__module__ in self._project_modules
        if id(value) in self.routes or issubclass(type(value), types.ModuleType):
            return False
        is_of_thread = type(key) is int and key == threading.get_ident()
        return not (is_of_thread or (type(key) is str and key.endswith("__")))

    def _layout(self, target: Any) -> tuple[tuple[str, ...], list[tuple[str, Reader]]]:
        kind = type(target)
        if id(kind) not in self._layouts:
            names = objects.class_names(target)
            foreign = [name for name in names if name.partition(".")[0] not in self._packages]
            is_closed = is_bookkeeping(Scope.PACKAGE, names[:1]) or is_bookkeeping(Scope.CLASS, foreign)
            is_closed = is_closed or any(name.endswith(objects.PRIVATE) for name in foreign)
            self._layouts[id(kind)] = tuple(names), [] if is_closed else list(_readers(kind))
        return self._layouts[id(kind)]


def _key(key: Any) -> Any:
    return key if objects.is_plain(key) else (id(key),)


def _is_large(target: Any) -> bool:
    kind = type(target)
    if kind is CACHED_FUNCTION:
        return bool(CACHED_FUNCTION.cache_info(target).currsize > MAX_ITEMS)
    if not issubclass(kind, CONTAINERS):
        return False
    return any(base.__len__(target) > MAX_ITEMS for base in CONTAINERS if issubclass(kind, base))


def _readers(kind: type) -> Iterator[tuple[str, Reader]]:
    if issubclass(kind, type):
        yield ATTRIBUTES, lambda target: _items(objects.namespace(target).copy())
        return
    if kind is not classmethod and kind is not staticmethod and (getter := objects.dictionary_getter(kind)):
        yield ATTRIBUTES, lambda target: _items(getter(target))
    spaces = [space.copy() for space in map(objects.namespace, objects.bases(kind)) if "__slots__" in space]
    if slots := [each for space in spaces for each in space.values() if type(each) is types.MemberDescriptorType]:
        names = [slot.__name__ for slot in slots]
        yield ATTRIBUTES, lambda target: (names, [_read_slot(slot, target) for slot in slots])
    name = objects.class_name(kind)
    if name in ("numpy.ndarray", "array.array", "bytearray.bytearray"):
        yield SEQUENCE, _bytes
    elif name == "xml.Element" or "__pyx_vtable__" in objects.namespace(kind):  # the latter is compiled by Cython
        yield SEQUENCE, _referents
    yield from ((form, read) for base, form, read in BUILT_IN if issubclass(kind, base))


def _items(target: Any) -> Contents:
    return list(dict.keys(target)), list(dict.values(target))


def _numbered(values: Iterable[Any]) -> Contents:
    return range(MAX_ITEMS), list(values)


def _read_slot(slot: Any, target: Any) -> Any:
    try:
        return slot.__get__(target)
    except (AttributeError, TypeError, ValueError):  # it is empty, or belongs to another class
        return None


def _closure(function: types.FunctionType) -> Contents:
    contents = vars(types.CellType)["cell_contents"]
    values = [_read_slot(contents, cell) for cell in function.__closure__ or ()]
    names = [*function.__code__.co_freevars, "defaults", "kwdefaults"]
    return names, [*values, function.__defaults__, function.__kwdefaults__]


def _referents(target: Any) -> Contents:
    return _numbered(gc.get_referents(target))


def _bytes(target: Any) -> Contents:
    start = target.flat[:MAX_ITEMS] if hasattr(target, "flat") else target[:MAX_ITEMS]
    return _numbered([bytes(start) if type(start) is bytearray else start.tobytes()])


def _text(base: Any, target: Any) -> Contents:
    return _numbered([] if base.closed.__get__(target) else base.getvalue(target)[:MAX_BYTES].splitlines()[:MAX_ITEMS])


BUILT_IN: list[tuple[Any, str, Reader]] = [
    (dict, ITEMS, _items),
    (set, ITEMS, lambda target: (members := list(set.__iter__(target)), members)),
    (list, SEQUENCE, lambda target: _numbered(list.copy(target))),
    (deque, SEQUENCE, lambda target: _numbered(() if _read_slot(deque.maxlen, target) else deque.__iter__(target))),
    (io.StringIO, SEQUENCE, functools.partial(_text, io.StringIO)),
    (io.BytesIO, SEQUENCE, functools.partial(_text, io.BytesIO)),
    (types.FunctionType, ATTRIBUTES, _closure),
    (WRAPPERS, HIDDEN, _referents),
]
