"""Reads what an object of any class holds, as keys and values, for a snapshot.

A reader's *form* says how the object holds the values: as ATTRIBUTES, as ITEMS by key, as a SEQUENCE by position, or
WRAPPED, as in a tuple or a partial. Wrapped values are not compared, and only lead to other objects.

Rules:

* Run no code of the project. So read through the built-in base class, as in ``dict.keys(target)``: a subclass may have
  overridden ``target.keys()``.
* Read no memory that an object does not own. A memoryview, an mmap, an object of ctypes or an array over another
  buffer may point to memory that is gone, and reading that crashes the process.
* Copy a container in one call of C code, which no other thread interrupts.
* Look at a container's length first. Reading an item changes its reference count, so a forked child would have to copy
  the memory page of each item.
"""

from __future__ import annotations

import functools
import gc
import io
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple

from greenworker.base.frozen import DICTS, FROZEN_DICTS
from greenworker.watch.shared_state import objects

MAX_ITEMS = 2_000  # A larger container is a table or a cache, and is not compared.
MAX_BYTES = 100_000  # Only the start of a StringIO or BytesIO is compared.

# These are the forms in which an object can hold values.
ATTRIBUTES = "attributes"  # by name
ITEMS = "items"  # by key, as in a dictionary or a set
SEQUENCE = "sequence"  # by position, as in a list or a buffer
WRAPPED = "wrapped"  # inside one of the WRAPPERS, which is not compared itself, but leads to other objects

CACHED_FUNCTION_TYPE = type(functools.cache(id))  # The class of functions with an lru_cache has no public name.
READ_ONLY_CONTAINERS = (tuple, frozenset, types.MappingProxyType, *FROZEN_DICTS)
WRAPPERS = (
    *READ_ONLY_CONTAINERS,
    types.MethodType,
    staticmethod,
    classmethod,
    partial,
    CACHED_FUNCTION_TYPE,
    ContextVar,
)
CONTAINERS: tuple[Any, ...] = (*DICTS, list, tuple, set, frozenset, deque)
# These always own their memory.
ARRAY_CLASSES = ("array.array", "bytearray.bytearray")  # A built-in class counts as its own package.

Contents = tuple[Iterable[Any], list[Any]]  # the keys, and the values in the same order


class ContentReader(NamedTuple):
    """A function that returns what an object holds in one form."""

    form: str
    read: Callable[[Any], Contents]


def is_large(target: Any) -> bool:
    """Return whether an object is a container or a cached function with more than MAX_ITEMS entries."""
    cls = type(target)
    if cls is CACHED_FUNCTION_TYPE:
        return bool(CACHED_FUNCTION_TYPE.cache_info(target).currsize > MAX_ITEMS)
    for base in CONTAINERS:
        if issubclass(cls, base):
            return bool(base.__len__(target) > MAX_ITEMS)
    return False


def readers_for(cls: type) -> Iterator[ContentReader]:
    """Yield the readers for the instances of a class. A subclass of dict, for example, has attributes and items."""
    if issubclass(cls, type):  # The instances are classes themselves.
        yield ContentReader(ATTRIBUTES, _read_class)
        return

    get_dictionary = objects.dictionary_getter(cls)
    # The ``__dict__`` of these two just repeats the name and docstring of their function.
    only_wraps_function = cls is classmethod or cls is staticmethod
    if get_dictionary is not None and not only_wraps_function:
        yield ContentReader(ATTRIBUTES, lambda target: _read_dict(get_dictionary(target)))
    slots = _slots_of(cls)
    if slots:
        slot_names = [slot.__name__ for slot in slots]
        yield ContentReader(ATTRIBUTES, partial(_read_slots, slot_names, slots))

    name = objects.class_name(cls)
    is_compiled_by_cython = "__pyx_vtable__" in objects.class_dict_of(cls)
    keeps_fields_in_c = name == "xml.Element" or is_compiled_by_cython
    if name in ARRAY_CLASSES:
        yield ContentReader(SEQUENCE, _read_array)
    elif name == "numpy.ndarray":
        yield ContentReader(SEQUENCE, _read_numpy_array)
    elif keeps_fields_in_c:
        # The garbage collector lists the values of such fields, but not their names. So they are compared by position.
        yield ContentReader(SEQUENCE, _read_referents)

    for base, reader in BUILT_IN_READERS.items():
        if issubclass(cls, base):
            yield reader
    if issubclass(cls, WRAPPERS):
        yield ContentReader(WRAPPED, _read_referents)


def _slots_of(cls: type) -> list[Any]:
    """Return the descriptors that Python has made for the ``__slots__`` of a class and of its bases."""
    slots = []
    for base in objects.mro_of(cls):
        attributes = objects.class_dict_of(base)
        if "__slots__" not in attributes:
            continue
        for attribute in attributes.copy().values():
            if type(attribute) is types.MemberDescriptorType:
                slots.append(attribute)
    return slots


def _read_slots(names: list[str], slots: list[Any], target: Any) -> Contents:
    values = [_read_descriptor(slot, target) for slot in slots]
    return names, values


def _read_descriptor(descriptor: Any, target: Any) -> Any:
    """Read an attribute through its built-in descriptor, which bypasses any override. Return None if it is unset."""
    try:
        return descriptor.__get__(target)
    except (AttributeError, TypeError, ValueError):  # It is empty, or the descriptor belongs to another class.
        return None


def _read_class(target: type) -> Contents:
    # A class's ``__dict__`` is a read-only proxy. ``copy`` gives the real dict that ``_read_dict`` needs.
    return _read_dict(objects.class_dict_of(target).copy())


def _read_dict(target: Any) -> Contents:
    return list(dict.keys(target)), list(dict.values(target))


def _read_set(target: Any) -> Contents:
    members = list(set.__iter__(target))
    return members, members  # Each member is its own key.


def _by_position(values: Iterable[Any]) -> Contents:
    """Give the values the keys 0, 1, 2 and so on.

    MAX_ITEMS keys are enough, because callers skip an object with more values. Their ``zip`` drops the spare keys.
    """
    return range(MAX_ITEMS), list(values)


def _read_list(target: Any) -> Contents:
    return _by_position(list.copy(target))


def _read_deque(target: Any) -> Contents:
    max_length = _read_descriptor(deque.maxlen, target)
    if max_length:  # A bounded deque is a log of recent events, and loses entries by design.
        return _by_position([])
    return _by_position(deque.__iter__(target))


def _read_function(function: types.FunctionType) -> Contents:
    """Return what a function keeps between calls: the variables of its closure, and its default arguments."""
    cell_contents = vars(types.CellType)["cell_contents"]  # ``cell.cell_contents`` would raise for an unset variable.
    cells = function.__closure__ or ()
    names = list(function.__code__.co_freevars)
    values = [_read_descriptor(cell_contents, cell) for cell in cells]
    names += ["defaults", "kwdefaults"]
    values += [function.__defaults__, function.__kwdefaults__]
    return names, values


def _read_referents(target: Any) -> Contents:
    """Ask the garbage collector what an object holds. That also shows fields that only exist in C."""
    return _by_position(gc.get_referents(target))


def _read_array(target: Any) -> Contents:
    """Return the start of an array as a single value of bytes."""
    return _by_position([bytes(target[:MAX_ITEMS])])


def _read_numpy_array(target: Any) -> Contents:
    """Return the start of the array that owns the memory, as a single value of bytes, or nothing if no array does."""
    # A view, such as the result of ``reshape``, is not read itself: its base may have been resized since.
    owner = target if target.flags.owndata else target.base
    if type(owner) is not type(target) or not owner.flags.owndata:
        return _by_position([])
    return _by_position([owner.flat[:MAX_ITEMS].tobytes()])


def _read_buffer(base: Any, target: Any) -> Contents:
    """Return the first lines of a buffer whose ``base`` class is StringIO or BytesIO."""
    is_closed = base.closed.__get__(target)  # This is ``target.closed``, without any override.
    if is_closed:
        return _by_position([])
    start = base.getvalue(target)[:MAX_BYTES]
    # As a sequence of lines, a buffer that only gets further lines looks like a growing log, which is harmless.
    lines = start.splitlines()
    return _by_position(lines[:MAX_ITEMS])


BUILT_IN_READERS: dict[type, ContentReader] = {
    dict: ContentReader(ITEMS, _read_dict),
    set: ContentReader(ITEMS, _read_set),
    list: ContentReader(SEQUENCE, _read_list),
    deque: ContentReader(SEQUENCE, _read_deque),
    io.StringIO: ContentReader(SEQUENCE, partial(_read_buffer, io.StringIO)),
    io.BytesIO: ContentReader(SEQUENCE, partial(_read_buffer, io.BytesIO)),
    types.FunctionType: ContentReader(ATTRIBUTES, _read_function),
}
