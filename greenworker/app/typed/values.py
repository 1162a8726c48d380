"""Converts one argument or result to and from JSON, and reports what would change on the way."""

from __future__ import annotations

import contextlib
import json
import logging
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from functools import cached_property
from typing import Any

from greenworker.app.typed.compare import Difference, FieldPath, differences, has_fields, walk
from greenworker.app.typed.hints import Hinted
from greenworker.app.typed.restore import KnownClasses, convert_tables, mark_unset, part_at, unset_fields
from greenworker.errors import ConversionError
from greenworker.protocol.display import shorten

logger = logging.getLogger(__name__)

MAX_PROBLEMS = 5  # listed in one error
RESULT = "return"  # the name of the result among the annotations
SECRET_MASK = "**********"
SECRET = re.compile(r"\w\(b?'\*{10}'\)")  # the repr of pydantic's secret types


class ChangedValueError(ConversionError):
    """An argument is valid, but would not arrive as it was sent."""


class TypedValue:
    """Converts the values of one annotation. Both directions raise ConversionError."""

    def __init__(self, task: str, name: str, annotation: Any) -> None:
        import pydantic

        self._task = task
        self._name = "result" if name == RESULT else name
        self._is_untyped = annotation in (Any, object)
        self._warned_of: set[str] = set()
        try:
            self._adapter = pydantic.TypeAdapter(annotation)
        except pydantic.PydanticSchemaGenerationError:  # such as the exception that an errback is called with
            self._adapter = pydantic.TypeAdapter(annotation, config={"arbitrary_types_allowed": True})

    def load(self, value: Any) -> Any:
        """Return ``value``, which is JSON, Hinted or already an object, as the annotated type."""
        import pydantic

        try:
            if isinstance(value, Hinted):
                return self._load_hinted(value)
            text = _plain_json(value)
            if text is None:
                return self._adapter.validate_python(value, by_name=True)
            if self._has_enums(value):
                with contextlib.suppress(pydantic.ValidationError):  # it may still be valid as JSON
                    return self._adapter.validate_python(value, by_name=True)
            loaded = self._adapter.validate_json(text, by_name=True)  # strict models accept a date's text only this way
        except pydantic.ValidationError as exc:
            problems = [self._describe(problem) for problem in exc.errors()[:MAX_PROBLEMS]]
            raise ConversionError(shorten(f"task {self._task}: {'; '.join(problems)}")) from None
        convert_tables(loaded)
        return loaded

    def dump(self, value: Any) -> Any:
        """Return an argument as plain JSON or Hinted, from which ``load`` makes an equal value."""
        sent = self.load(value)
        if isinstance(value, Hinted):
            return value
        text = _plain_json(value)
        if text is not None and not self._loses_enums(value, sent, text):
            return json.loads(text)
        if self._is_untyped:
            return self._serialize(sent)
        hinted, arrived = self._dump_exactly(sent)
        hinted = hinted._replace(unset=unset_fields(sent, arrived))
        return hinted if hinted.classes or hinted.unset else hinted.data

    def dump_result(self, value: Any) -> Any:
        """Return a result as plain JSON. A change is only logged, because the task has done its work."""
        sent = self.load(value)
        if text := _plain_json(value):
            return json.loads(text)
        data = self._serialize(sent)
        if self._is_untyped:
            return data
        arrived = self.load(data)
        if difference := next(differences(sent, arrived), None):
            self._warn_once("a result is stored as plain JSON", self._describe_change(difference))
        elif unset_fields(sent, arrived):
            change = f"task {self._task}: the unset fields of its result will arrive as set"
            self._warn_once("this matters only if you read it with exclude_unset", change)
        return data

    @cached_property
    def _classes(self) -> KnownClasses:
        return KnownClasses(self._adapter.core_schema)

    def _has_enums(self, value: Any) -> bool:
        """Members of StrEnum and IntEnum pass for plain JSON, but would lose their class in a union."""
        return self._classes.has_enums and any(isinstance(each, Enum) for _, each in walk(value))

    def _loses_enums(self, value: Any, sent: Any, text: str) -> bool:
        if not self._has_enums(value):
            return False
        return any(each.is_of_class for each in differences(sent, self.load(json.loads(text))))

    def _load_hinted(self, hinted: Hinted) -> Any:
        try:
            if hinted.classes:
                loaded = self._adapter.validate_python(self._classes.instantiate(hinted), strict=False, by_name=True)
            else:
                loaded = self._adapter.validate_json(json.dumps(hinted.data), by_name=True)
            convert_tables(loaded)
            mark_unset(loaded, hinted.unset)
        except (LookupError, TypeError, AttributeError) as exc:
            raise ConversionError(f"task {self._task}: {self._name} cannot be restored as it was sent: {exc}") from exc
        return loaded

    def _dump_exactly(self, sent: Any) -> tuple[Hinted, Any]:
        """Return the JSON of ``sent`` with the classes that it needs, and what a worker will make of it."""
        data = self._serialize(sent)
        if any(isinstance(each, Iterator) for _, each in walk(sent)):  # now used up
            change = f"task {self._task}: {self._name} has an iterator, so it may lose classes and unset fields"
            self._warn_once("annotate that as a list", change)
            return Hinted(data, [], {}), self.load(data)
        with contextlib.suppress(ConversionError):  # a serialization alias cannot be read, so try the fields' names
            arrived = self.load(data)
            if not any(differences(sent, arrived)):
                return Hinted(data, [], {}), arrived
        hinted = Hinted(self._serialize(sent, by_alias=False), [], {})
        arrived = self.load(hinted)
        while more := self._missing_classes(hinted, sent, arrived):  # each round reaches the next level of unions
            extended = hinted._replace(classes=hinted.classes + more)
            try:
                arrived = self.load(extended)
            except ConversionError:  # the differences that remain are reported below
                break
            hinted = extended
        self._report_changes(hinted, sent, arrived)
        return hinted, arrived

    def _missing_classes(self, hinted: Hinted, sent: Any, arrived: Any) -> list[tuple[FieldPath, str]]:
        named = dict(hinted.classes)
        missing = []
        for each in differences(sent, arrived):
            name = self._classes.name_of(each.sent)
            if name and each.is_of_class and each.path not in named and not _is_excluded(hinted.data, each.path):
                missing.append((each.path, name))
        return missing

    def _report_changes(self, hinted: Hinted, sent: Any, arrived: Any) -> None:
        named = dict(hinted.classes)
        for each in differences(sent, arrived):
            if each.is_of_class and each.path in named and not has_fields(each.sent):
                continue  # validation has converted a value that had skipped it, as in ``folder: Path = "/tmp"``
            change = self._describe_change(each)
            if _is_excluded(hinted.data, each.path):
                self._warn_once("the field is excluded from serialization", change)
            elif each.is_of_class and isinstance(each.sent, type(each.arrived)):
                self._warn_once("name the subclass in the annotation to keep it", change)
            else:
                raise ChangedValueError(
                    f"{change}: annotate it with its exact type, and check that its serializers and validators "
                    "return a valid value unchanged"
                )

    def _describe_change(self, difference: Difference) -> str:
        field = ".".join(map(str, (self._name, *difference.path)))
        change = "with another value"
        if difference.is_of_class:
            change = f"as {type(difference.arrived).__name__} instead of {type(difference.sent).__name__}"
        return f"task {self._task}: {field} would arrive {change}"

    def _warn_once(self, reason: str, change: str) -> None:
        if reason not in self._warned_of:
            self._warned_of.add(reason)
            logger.warning("%s: %s", change, reason)

    def _serialize(self, value: Any, by_alias: bool | None = None) -> Any:
        where = f"task {self._task}: {self._name}"
        try:
            text = json.dumps(self._adapter.dump_python(value, mode="json", round_trip=True, by_alias=by_alias))
        except (TypeError, ValueError) as exc:
            raise ConversionError(f"{where} cannot be converted to JSON: {exc}") from None
        if SECRET_MASK in text and SECRET.search(repr(self._adapter.dump_python(value))):
            raise ConversionError(
                f"{where} contains a secret, which would arrive as {SECRET_MASK}: pass a reference to it instead"
            )
        return json.loads(text)

    def _describe(self, problem: Mapping[str, Any]) -> str:
        """Name the field and what it expects. The value is left out, because it may be confidential."""
        field = ".".join(map(str, (self._name, *problem["loc"])))
        if problem["type"] == "missing":
            return f"{field}: {problem['msg']}"
        return f"{field}: {problem['msg']} (got {type(problem['input']).__name__})"


def _plain_json(value: Any) -> str | None:
    try:
        return json.dumps(value)
    except (TypeError, ValueError):  # it contains objects
        return None


def _is_excluded(data: Any, path: FieldPath) -> bool:
    try:
        holder = part_at(data, path[:-1])
    except KeyError:  # it is inside an excluded field
        return True
    except (IndexError, TypeError):  # a custom serializer has given it another shape
        return False
    return bool(path) and isinstance(holder, dict) and path[-1] not in holder
