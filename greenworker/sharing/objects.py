"""Looks up what an expression names in a running frame, and whether other tasks can reach that object.

Rule: run no code of the project. Any object may be a lazy proxy, so only its type is asked, and never ``isinstance``,
``==`` or its truth. What only a call or a property would return is MISSING.
"""

from __future__ import annotations

import ast
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from types import FrameType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple

from greenworker.sharing.bookkeeping import Scope, is_bookkeeping
from greenworker.sharing.sites import ParsedFunction
from greenworker.sharing.variables import read_variable

MISSING: Any = object()
PLAIN_TYPES = frozenset(map(id, (str, bytes, int, float, bool)))
# Mappings of libraries that are no dictionaries, and safe to read
READABLE = frozenset({"os._Environ", "requests.CaseInsensitiveDict", "httpx.Headers", "urllib3.HTTPHeaderDict"})
# How the names of classes end whose state each green thread has to itself, or which stand in for others in tests
PRIVATE = ("local", "Local", "LocalProxy", "ConnectionProxy", "BaseDatabaseWrapper", "scoped_session", "Mock")
TASK_CLASS, RUN_ATTRIBUTE = "celery.Task", "greenworker.RunAttribute"  # see isolation/repairs/task_attributes
THREAD_LOCALS = ("_thread._local", "gevent.local", "eventlet.local")
MUTEXES = frozenset({"_thread.lock", "_thread.RLock", "threading._RLock", "gevent.LockType"})
LOCK_PACKAGES = ("_thread.", "threading.", "asyncio.", "multiprocessing.", "gevent.", "eventlet.", "greenworker.")

bases = vars(type)["__mro__"].__get__  # these three bypass a metaclass
namespace = vars(type)["__dict__"].__get__
_describe = type.__repr__


class Reached(NamedTuple):
    """An object. It ``is_shared`` if the way to it leads through a global, a class or a module.

    Otherwise ``way`` has the objects that lead to it, any of which may be long-lived.
    """

    value: Any = MISSING
    is_shared: bool = False
    way: tuple[Any, ...] = ()


def resolve(node: ast.expr, frame: FrameType, function: ParsedFunction, *, follow_alias: bool = True) -> Reached:
    """Return the value of a name, an attribute or an item."""
    match node:
        case ast.Constant(value=value):
            return Reached(value)
        case ast.Name(id=name):
            return _resolve_name(name, frame, function, follow_alias)
        case ast.Attribute(value=inner, attr="__class__") | ast.Call(func=ast.Name(id="type"), args=[inner]):
            return Reached(type(resolve(inner, frame, function, follow_alias=False).value), is_shared=True)
        case ast.Attribute(value=inner, attr=name):
            return _step_to_attribute(resolve(inner, frame, function, follow_alias=follow_alias), name)
        case ast.Subscript(value=inner, slice=key):
            holder = resolve(inner, frame, function, follow_alias=follow_alias)
            return _step(holder, read_item(holder.value, resolve(key, frame, function, follow_alias=False).value))
    return Reached()


def _resolve_name(name: str, frame: FrameType, function: ParsedFunction, follow_alias: bool) -> Reached:
    if name not in function.locals:
        return _step(Reached(is_shared=True), frame.f_globals.get(name, MISSING))
    value = read_variable(frame, name, MISSING)
    if follow_alias and name in function.aliases:
        origin = resolve(function.aliases[name], frame, function, follow_alias=False)
        if origin.value is value:
            return origin
    return _step(Reached(), value)


def reference_to(value: Any) -> Callable[[], Any]:
    """Return a weak reference if possible. A dead one returns a new object, because None is a value too."""
    try:
        weak = weakref.ref(value)
    except TypeError:
        return lambda: value
    return lambda: object() if (found := weak()) is None else found


def _step(holder: Reached, value: Any) -> Reached:
    is_shared = holder.is_shared or issubclass(type(value), (type, ModuleType))
    return Reached(value, is_shared, (*holder.way, value))


def _step_to_attribute(holder: Reached, name: str) -> Reached:
    if type(_class_attribute(type(holder.value), name)) is property:
        name = f"_{name}"  # where a lazy client is usually kept
    value = read_attribute(holder.value, name)
    if value is _class_attribute(type(holder.value), name):
        holder = holder._replace(is_shared=True)
    elif is_task(holder.value):
        holder = Reached()
    return _step(holder, value)


def read_attribute(holder: Any, name: str) -> Any:
    kind = holder if issubclass(type(holder), type) else type(holder)
    inherited = _class_attribute(kind, name)
    if kind is not holder:
        if type(inherited) is MemberDescriptorType or class_name(type(inherited)) == RUN_ATTRIBUTE:
            with suppress(AttributeError):  # it has no value
                return inherited.__get__(holder)
        if _class_attribute(type(inherited), "__set__") is not MISSING:
            return MISSING
        own = attributes_of(holder)
        if name in own:
            return own[name]
        if "_wrapped" in own:  # Django's settings, and its other lazy objects
            return read_attribute(own["_wrapped"], name)
    return inherited if _class_attribute(type(inherited), "__get__") is MISSING else MISSING


def attributes_of(holder: Any) -> dict[str, Any]:
    getter = dictionary_getter(type(holder))
    own = getter(holder) if getter else None
    return own if type(own) is dict else {}


def dictionary_getter(kind: type) -> Callable[[Any], Any] | None:
    getter = _class_attribute(kind, "__dict__")
    is_builtin = type(getter) is GetSetDescriptorType or type(getter) is MemberDescriptorType
    # A proxy that is written in C, such as wrapt's, would evaluate what it wraps.
    is_proxy = type(_class_attribute(kind, "__wrapped__")) is GetSetDescriptorType
    return getter.__get__ if is_builtin and not is_proxy else None


def read_item(holder: Any, key: Any) -> Any:
    """Return an item. The key ``...`` stands for all items of a READABLE mapping."""
    if issubclass(type(holder), dict):
        return dict.get(holder, key, MISSING) if is_plain(key) else MISSING
    if type(holder) is list and type(key) is int and key < len(holder):
        return holder[key] if key >= 0 else MISSING
    if class_name(type(holder)) not in READABLE:
        return MISSING
    if key is ...:
        return str([item for item in holder.items() if all(map(is_plain, item))])
    return holder.get(key, MISSING) if type(key) is str else MISSING


def thread_local_values(value: Any) -> list[Any]:
    """Return what a ``threading.local`` holds for the caller. Any other value holds nothing."""
    for base in bases(type(value)):
        if class_name(base) in THREAD_LOCALS:
            return list(base.__getattribute__(value, "__dict__").values())
    return []


def is_container(value: Any) -> bool:
    return issubclass(type(value), (list, dict, set, deque))


def is_plain(value: Any) -> bool:
    return id(type(value)) in PLAIN_TYPES


def is_same(one: Any, other: Any) -> bool:
    return one is other or (is_plain(one) and type(one) is type(other) and one == other)


def is_private(value: Any) -> bool:
    names = class_names(value)
    return any(name.endswith(PRIVATE) for name in names) or is_bookkeeping(Scope.LENT, names)


def is_task(value: Any) -> bool:
    return TASK_CLASS in class_names(value)


def is_held(mutex: Any) -> bool:
    """Before Python 3.14, only its repr says that of an RLock."""
    return mutex.locked() if hasattr(mutex, "locked") else repr(mutex).startswith("<locked")


def is_lock(value: Any) -> bool:
    """A lock in Redis or in a cache does not count: it is usually for one key, so that other runs go on."""
    names = (name.lower() for name in class_names(value) if name.startswith(LOCK_PACKAGES))
    return any(name.endswith(("lock", "locktype", "semaphore", "condition")) for name in names)


def _class_attribute(kind: type, name: str) -> Any:
    for base in bases(kind):
        if name in (own := namespace(base)):
            return own[name]
    return MISSING


def class_names(value: Any) -> list[str]:
    return [class_name(base) for base in bases(type(value))]


def class_name(kind: type) -> str:
    """Return "package.Class"."""
    path = _describe(kind).removeprefix("<class '").removesuffix("'>").split(".")
    return f"{path[0]}.{path[-1]}"
