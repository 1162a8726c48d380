"""Remembers what one object holds, and finds what has changed in it since.

Rule: never hash, compare or keep an unknown value. That could run the project's code, or keep a file open that the run
has dropped. An ObjectId stands in for such a value.
"""

from __future__ import annotations

import datetime
import types
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.contents import ATTRIBUTES, ITEMS, MAX_ITEMS, SEQUENCE, ContentReader, is_large
from greenworker.watch.shared_state.objects import MISSING

# Values of these types are immutable, and safe to keep and to compare.
SCALAR_TYPE_IDS = objects.PLAIN_TYPE_IDS | {id(types.NoneType), id(datetime.datetime), id(datetime.timedelta)}
# Since Python 3.15, ``lazy import json`` puts a placeholder of this type into the module until its first use.
LAZY_IMPORT = getattr(types, "LazyImportType", None)
KEPT_TYPE_IDS = SCALAR_TYPE_IDS | {id(LAZY_IMPORT)}


class ObjectId(NamedTuple):
    """Stands in for an object that we must not keep. A bare id could be mistaken for an integer value."""

    id: int


def safe_key(key: Any) -> Any:
    """Return a key of the project's dictionary in a form that we can hash and keep."""
    return key if objects.is_plain(key) else ObjectId(id(key))


class Route(NamedTuple):
    """The way to an object, as a linked list of steps. ``shop.client.headers["Host"]`` has four steps."""

    parent: Route | None  # the previous step, or None for the root
    key: Any  # the attribute or key of this step, or the root's name
    form: str = ATTRIBUTES  # how the previous object holds this one
    # The owner is the last object before this step that has attributes: ``client`` for both ``client.headers`` and
    # ``client.headers["Host"]``. These are the names of its class and base classes.
    owner_classes: tuple[str, ...] = ()

    def steps(self) -> list[Route]:
        """Return all steps, from the root to this one."""
        if self.parent is None:
            return [self]
        return [*self.parent.steps(), self]

    def root_name(self) -> str:
        root = self.steps()[0]
        return str(root.key)

    def owner_names(self) -> tuple[str, ...]:
        """Return the names under which ``bookkeeping`` may list the owner of this place."""
        # The class of every module is just "module", so a module is listed under its own name.
        is_module_or_global = self.parent is None or self.parent.parent is None
        if is_module_or_global:
            return (*self.owner_classes, self.root_name())
        return self.owner_classes


class Change(NamedTuple):
    """The old and the new value of a place. Each is a scalar, an ObjectId, or MISSING if the place did not exist.

    Two kinds of change concern a whole container instead, and ``old`` is then a list:

    * A sequence has lost or replaced elements. ``old`` and ``new`` list its elements.
    * A dictionary or a set has lost all its keys. ``old`` lists those, and ``new`` is MISSING.
    """

    route: Route
    old: Any
    new: Any

    @property
    def is_of_whole_container(self) -> bool:
        return type(self.old) is list


class SeenContents(NamedTuple):
    """The contents of an object at one time, in a form that is quick to make.

    Most objects never change, and ``value_ids`` is enough to show that. Only the others need the slower ``as_dict``.
    """

    keys: Iterable[Any]
    value_ids: list[int]  # one for each key
    kept_values: list[Any]  # only the scalars and lazy imports among the values

    @classmethod
    def of(cls, keys: Iterable[Any], values: list[Any]) -> SeenContents:
        value_ids = list(map(id, values))
        kept_values = [value for value in values if id(type(value)) in KEPT_TYPE_IDS]
        return cls(keys, value_ids, kept_values)

    def as_dict(self) -> dict[Any, Any]:
        """Return the values by key, with an ObjectId for each that was not kept."""
        kept_by_id = {id(value): value for value in self.kept_values}
        contents = {}
        # The keys of a sequence are a fixed range of positions, which may be longer than its values.
        for key, value_id in zip(self.keys, self.value_ids, strict=False):
            if value_id in kept_by_id:
                value = kept_by_id[value_id]
            else:
                value = ObjectId(value_id)
            if type(value) is LAZY_IMPORT:  # the placeholder of a ``lazy import json`` that has not been used yet
                value = MISSING  # So the real import will look like any other lazy set-up.
            contents[safe_key(key)] = value
        return contents


@dataclass(slots=True)
class Holder:
    """The attributes or the items of one object, as they were last seen."""

    route: Route
    owner_classes: tuple[str, ...]  # for the routes to the places in this object
    get_object: Callable[[], Any]  # made by ``objects.reference_to``
    reader: ContentReader
    seen: SeenContents

    def changes(self) -> Iterator[Change]:
        """Read the object again, and yield what has changed since it was last read."""
        target = self.get_object()
        was_freed = type(target) is object  # A dead reference returns a bare ``object()``.
        if was_freed:
            return
        has_grown_too_large = self.reader.form != ATTRIBUTES and is_large(target)
        if has_grown_too_large:
            return
        keys, values = self.reader.read(target)
        is_unchanged = list(map(id, values)) == self.seen.value_ids
        if is_unchanged or len(values) > MAX_ITEMS:  # ``is_large`` cannot measure every kind of object beforehand.
            return
        old = self.seen.as_dict()
        self.seen = SeenContents.of(keys, values)
        yield from self._differences(old, self.seen.as_dict())

    def _differences(self, old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[Change]:
        form = self.reader.form
        if form == SEQUENCE:
            # Appending is harmless, as to a log. Then each old pair of position and element is still there.
            has_only_grown = old.items() <= new.items()
            if not has_only_grown:
                yield Change(self.route, old=list(old.values()), new=list(new.values()))
            return

        has_lost_all_keys = bool(old) and old.keys().isdisjoint(new)
        if form == ITEMS and has_lost_all_keys:
            # This suggests ``clear()``. It is a change of the whole container, besides those of its keys below.
            yield Change(self.route, old=list(old), new=MISSING)
        for key in old | new:
            before = old.get(key, MISSING)
            after = new.get(key, MISSING)
            if type(before) is ObjectId:
                is_same_object = before == after  # Each reading makes new stand-ins, so the ids in them are compared.
            else:
                is_same_object = before is after  # Even an equal string shows that the place was assigned.
            if not is_same_object:
                yield Change(Route(self.route, key, form, self.owner_classes), before, after)
