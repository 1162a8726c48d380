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

from greenworker.watch.shared_state.bookkeeping import Scope, is_bookkeeping
from greenworker.watch.shared_state.sites import ParsedFunction
from greenworker.watch.shared_state.variables import read_variable

MISSING: Any = object()  # stands for a value that does not exist, or that cannot be read safely
PLAIN_TYPE_IDS = frozenset(map(id, (str, bytes, int, float, bool)))

# The classes below are named as ``class_name`` returns them.
# These mappings are not dictionaries, but their methods are known to be safe to call.
SAFELY_READABLE_MAPPINGS = frozenset(
    {"os._Environ", "requests.CaseInsensitiveDict", "httpx.Headers", "urllib3.HTTPHeaderDict"}
)
# A class whose name ends like this keeps separate state for each green thread, or is a mock in a test.
PER_THREAD_CLASS_SUFFIXES = (
    "local",
    "Local",
    "LocalProxy",
    "ConnectionProxy",
    "BaseDatabaseWrapper",
    "scoped_session",
    "Mock",
)
# The worker gives each green run its own attributes on a task: see execution/isolation/repairs/task_attributes.
TASK_CLASS = "celery.Task"
THREAD_LOCALS = ("_thread._local", "gevent.local", "eventlet.local")
MUTEXES = frozenset({"_thread.lock", "_thread.RLock", "threading._RLock", "gevent.LockType"})
LOCK_PACKAGES = ("_thread.", "threading.", "asyncio.", "multiprocessing.", "gevent.", "eventlet.", "greenworker.")
LOCK_SUFFIXES = ("lock", "locktype", "semaphore", "condition")

# These functions return ``cls.__mro__``, ``cls.__dict__`` and ``repr(cls)``. They are taken from ``type`` itself,
# because the usual spelling would run the code of a metaclass that overrides them.
mro_of = vars(type)["__mro__"].__get__
class_dict_of = vars(type)["__dict__"].__get__
_repr_of_class = type.__repr__


class Reached(NamedTuple):
    """The value of an expression, and how it was reached."""

    value: Any = MISSING
    is_global: bool = False  # The chain leads through a global, a class or a module, so any run can follow it.
    chain: tuple[Any, ...] = ()  # For ``a.b.c``, these are the objects ``a``, ``a.b`` and ``a.b.c``.


UNKNOWN = Reached()
# A chain starts at one of these two: a module's globals, or what the run has to itself, such as its local variables.
FROM_GLOBALS = Reached(is_global=True)
FROM_RUN = Reached(is_global=False)


def resolve(node: ast.expr, frame: FrameType, function: ParsedFunction, *, follow_alias: bool = True) -> Reached:
    """Evaluate a constant, a variable, an attribute or an item in a frame. Any other expression is UNKNOWN.

    The result has the value, and ``is_global``: whether any run can reach it. With ``follow_alias``, the local
    ``headers`` after ``headers = client.headers`` is global if ``client`` is. The value is the same either way.
    """
    match node:
        case ast.Constant(value=value):
            return Reached(value)
        case ast.Name(id=name):
            return _resolve_variable(name, frame, function, follow_alias)
        case ast.Attribute(value=inner, attr="__class__") | ast.Call(func=ast.Name(id="type"), args=[inner]):
            # ``inner.__class__`` or ``type(inner)`` is shared, wherever the instance comes from.
            instance = resolve(inner, frame, function, follow_alias=False)
            return Reached(type(instance.value), is_global=True)
        case ast.Attribute(value=inner, attr=name):  # inner.name
            holder = resolve(inner, frame, function, follow_alias=follow_alias)
            return _step_to_attribute(holder, name)
        case ast.Subscript(value=inner, slice=index):  # inner[index]
            holder = resolve(inner, frame, function, follow_alias=follow_alias)
            key = resolve(index, frame, function, follow_alias=False)
            return _extend_chain(holder, read_item(holder.value, key.value))
    return UNKNOWN


def _resolve_variable(name: str, frame: FrameType, function: ParsedFunction, follow_alias: bool) -> Reached:
    if name not in function.locals:
        return _extend_chain(FROM_GLOBALS, frame.f_globals.get(name, MISSING))
    value = read_variable(frame, name, MISSING)
    if follow_alias and name in function.aliases:
        # After ``headers = client.headers``, the local variable is as shared as ``client.headers``, provided that
        # both are still the same object.
        origin = resolve(function.aliases[name], frame, function, follow_alias=False)
        if origin.value is value:
            return origin
    return _extend_chain(FROM_RUN, value)


def _extend_chain(holder: Reached, value: Any) -> Reached:
    """Extend the chain of ``holder`` by a value that was found in it."""
    is_class_or_module = issubclass(type(value), (type, ModuleType))  # These are global, however they were reached.
    return Reached(value, is_global=holder.is_global or is_class_or_module, chain=(*holder.chain, value))


def _step_to_attribute(holder: Reached, name: str) -> Reached:
    cls = type(holder.value)
    if type(_class_attribute(cls, name)) is property:
        # We must not call the property. But a property ``client`` usually keeps its value in ``_client``.
        name = f"_{name}"
    value = read_attribute(holder.value, name)
    if value is _class_attribute(cls, name):  # All instances share an attribute of their class.
        return _extend_chain(holder._replace(is_global=True), value)
    if is_task(holder.value):  # The task object is global, but each run has its own attributes on it.
        return _extend_chain(FROM_RUN, value)
    return _extend_chain(holder, value)


def reference_to(value: Any) -> Callable[[], Any]:
    """Return a function that returns ``value``, without keeping the value alive if Python allows that.

    Once the value has been freed, the function returns a new ``object()``. None could be mistaken for a real value.
    """
    try:
        weak_reference = weakref.ref(value)
    except TypeError:  # Lists, dictionaries and plain values have no weak references.
        return lambda: value

    def get_value() -> Any:
        found = weak_reference()
        return object() if found is None else found

    return get_value


def read_attribute(holder: Any, name: str) -> Any:
    """Look up an attribute in the same order as ``getattr``, but return MISSING where that would run code."""
    is_class = issubclass(type(holder), type)
    cls = holder if is_class else type(holder)
    from_class = _class_attribute(cls, name)
    if not is_class:
        is_slot = type(from_class) is MemberDescriptorType  # The descriptor of a slot is safe to call.
        if is_slot:
            with suppress(AttributeError):  # The attribute has no value yet.
                return from_class.__get__(holder)
        # A data descriptor, such as a property, overrides the instance's dictionary.
        is_data_descriptor = _class_attribute(type(from_class), "__set__") is not MISSING
        if is_data_descriptor:
            return MISSING
        attributes = attributes_of(holder)
        if name in attributes:
            return attributes[name]
        if "_wrapped" in attributes:  # Django's settings and its other lazy objects keep the real object there.
            return read_attribute(attributes["_wrapped"], name)
    # What is left is the class's attribute. A descriptor there, such as a cached_property, would have to be called.
    is_descriptor = _class_attribute(type(from_class), "__get__") is not MISSING
    return MISSING if is_descriptor else from_class


def attributes_of(holder: Any) -> dict[str, Any]:
    """Return the ``__dict__`` of an instance or a module, or an empty one if it cannot be read safely."""
    get_dictionary = dictionary_getter(type(holder))
    if get_dictionary is None:
        return {}
    attributes = get_dictionary(holder)
    return attributes if type(attributes) is dict else {}


def dictionary_getter(cls: type) -> Callable[[Any], Any] | None:
    """Return a function that reads the ``__dict__`` of an instance of ``cls``, or None if that could run code."""
    descriptor = _class_attribute(cls, "__dict__")
    is_written_in_c = type(descriptor) is GetSetDescriptorType or type(descriptor) is MemberDescriptorType
    # A proxy that is written in C, such as wrapt's, would evaluate the lazy object that it wraps.
    is_proxy = type(_class_attribute(cls, "__wrapped__")) is GetSetDescriptorType
    is_safe = is_written_in_c and not is_proxy
    return descriptor.__get__ if is_safe else None


def read_item(holder: Any, key: Any) -> Any:
    """Return ``holder[key]``, or MISSING if there is no such item or reading it could run the project's code."""
    if issubclass(type(holder), dict):
        # A subclass may override ``get``, and hashing a key that is not plain may run code too.
        return dict.get(holder, key, MISSING) if is_plain(key) else MISSING
    if type(holder) is list:
        is_valid_index = type(key) is int and 0 <= key < len(holder)
        return holder[key] if is_valid_index else MISSING
    if class_name(type(holder)) not in SAFELY_READABLE_MAPPINGS:
        return MISSING
    means_all_keys = key is ...  # as for ``headers.update(extra)``, whose keys the source does not show
    if means_all_keys:
        # The items are joined into one string, which differs if any of them changes.
        plain_items = [(name, value) for name, value in holder.items() if is_plain(name) and is_plain(value)]
        return str(plain_items)
    return holder.get(key, MISSING) if type(key) is str else MISSING


def thread_local_values(value: Any) -> list[Any]:
    """Return what a ``threading.local`` holds for the calling thread. Any other value holds nothing."""
    for base in mro_of(type(value)):
        if class_name(base) in THREAD_LOCALS:
            attributes = base.__getattribute__(value, "__dict__")  # This bypasses a subclass of the project.
            return list(attributes.values())
    return []


def is_container(value: Any) -> bool:
    return issubclass(type(value), (list, dict, set, deque))


def is_plain(value: Any) -> bool:
    return id(type(value)) in PLAIN_TYPE_IDS


def is_unset(value: Any) -> bool:
    return value is None or value is MISSING


def is_same(one: Any, other: Any) -> bool:
    """Compare plain values by equality, and all others by identity, since their ``__eq__`` could run any code."""
    if one is other:
        return True
    return is_plain(one) and type(one) is type(other) and one == other


def is_private_to_run(value: Any) -> bool:
    """Return whether a run has an object's state to itself, as with a thread-local or an entry lent by a pool."""
    names = class_names(value)
    is_per_thread = any(name.endswith(PER_THREAD_CLASS_SUFFIXES) for name in names)
    return is_per_thread or is_bookkeeping(Scope.LENT_BY_POOL, names)


def is_task(value: Any) -> bool:
    return TASK_CLASS in class_names(value)


def is_held(mutex: Any) -> bool:
    """Return whether any thread holds a Lock or an RLock."""
    if hasattr(mutex, "locked"):
        return bool(mutex.locked())
    return repr(mutex).startswith("<locked")  # An RLock has no ``locked()`` before Python 3.14.


def is_lock(value: Any) -> bool:
    """Return whether a value is a lock that keeps the other runs of this process out.

    A lock in Redis or in a cache does not count. It is usually for one key, so runs with other keys go on.
    """
    candidates = [name for name in class_names(value) if name.startswith(LOCK_PACKAGES)]
    return any(name.lower().endswith(LOCK_SUFFIXES) for name in candidates)


def _class_attribute(cls: type, name: str) -> Any:
    """Return what a class defines or inherits under a name, or MISSING. A descriptor is returned, and not called."""
    for base in mro_of(cls):
        attributes = class_dict_of(base)
        if name in attributes:
            return attributes[name]
    return MISSING


def class_names(value: Any) -> list[str]:
    """Return the name of a value's class, and then those of its base classes."""
    return [class_name(base) for base in mro_of(type(value))]


def class_name(cls: type) -> str:
    """Return "package.Class", such as "requests.Session" for ``requests.sessions.Session``.

    A built-in class has no package, so its name appears twice: "dict.dict".
    """
    dotted_name = _repr_of_class(cls).removeprefix("<class '").removesuffix("'>")
    parts = dotted_name.split(".")
    return f"{parts[0]}.{parts[-1]}"
