"""The task option ``pydantic=True``: converts arguments and results to and from JSON by their annotations.

Rules:

* Messages and results hold plain JSON. Objects exist only in the caller and in the task's body.
* Whoever writes a value also reads it back, so what the other side would refuse fails where it was made.
* Dumping is idempotent, because a signature is dumped again by each worker that passes it on.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import SimpleNamespace
from typing import Any, get_type_hints

from greenworker.app.registry import Registry
from greenworker.errors import AppError, ConversionError
from greenworker.protocol.display import shorten

MIN_PYDANTIC = (2, 11)  # the first that can read a field by its name as well as by its alias
MAX_PROBLEMS = 5  # listed in one error
RESULT = "return"  # the name of the result among the annotations
SECRET_MASK = "**********"
SECRET = re.compile(r"\w\(b?'\*{10}'\)")  # the repr of pydantic's secret types
SIGNATURE_OPTIONS = ("link", "link_error", "chain", "chord")
WORKFLOW_PARTS = ("tasks", "header", "body")
MAP_TASKS = ("celery.map", "celery.starmap")

CallArguments = tuple[list[Any], dict[str, Any]]


class TypedValue:
    """Converts the values of one annotation. Both directions raise ConversionError."""

    def __init__(self, task: str, name: str, annotation: Any) -> None:
        import pydantic

        self._task = task
        self._name = "result" if name == RESULT else name
        try:
            self._adapter = pydantic.TypeAdapter(annotation)
        except pydantic.PydanticSchemaGenerationError:  # such as the exception that an errback is called with
            self._adapter = pydantic.TypeAdapter(annotation, config={"arbitrary_types_allowed": True})

    def load(self, value: Any) -> Any:
        """Return ``value``, which is JSON or already an object, as the annotated type."""
        import pydantic

        text = _plain_json(value)
        try:
            if text is None:
                return self._adapter.validate_python(value, by_name=True)
            return self._adapter.validate_json(text, by_name=True)  # strict models accept a date's text only this way
        except pydantic.ValidationError as exc:
            problems = [self._describe(problem) for problem in exc.errors()[:MAX_PROBLEMS]]
            raise ConversionError(shorten(f"task {self._task}: {'; '.join(problems)}")) from None

    def dump(self, value: Any) -> Any:
        """Return ``value`` as plain JSON that ``load`` accepts."""
        text = _plain_json(value) or self._serialize(self.load(value))
        dumped = json.loads(text)
        self.load(dumped)
        return dumped

    def _serialize(self, value: Any) -> str:
        where = f"task {self._task}: {self._name}"
        try:
            text = json.dumps(self._adapter.dump_python(value, mode="json", round_trip=True))
        except (TypeError, ValueError) as exc:
            raise ConversionError(f"{where} cannot be converted to JSON: {exc}") from None
        if SECRET_MASK in text and SECRET.search(repr(self._adapter.dump_python(value))):
            raise ConversionError(
                f"{where} contains a secret, which would arrive as {SECRET_MASK}: pass a reference to it instead"
            )
        return text

    def _describe(self, problem: Mapping[str, Any]) -> str:
        """Name the field and what it expects. The value is left out, because it may be confidential."""
        field = ".".join(map(str, (self._name, *problem["loc"])))
        if problem["type"] == "missing":
            return f"{field}: {problem['msg']}"
        return f"{field}: {problem['msg']} (got {type(problem['input']).__name__})"


class TypedCall:
    """Converts the arguments and the result of one task. All methods raise ConversionError."""

    def __init__(self, task: str, function: Callable[..., Any]) -> None:
        """Raise AppError if pydantic is missing or too old."""
        _require_pydantic(task)
        self._task = task
        self._signature = inspect.signature(function)
        self._globals = getattr(inspect.unwrap(function), "__globals__", {})

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Return the arguments for a message."""
        return self._convert(TypedValue.dump, args, kwargs)

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Return the arguments for the body."""
        return self._convert(TypedValue.load, args, kwargs)

    def dump_partial(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Like ``dump_arguments``, but only check ``kwargs``: more arguments will be put before ``args``."""
        dumped = {name: self._of_keyword(name).dump(value) for name, value in kwargs.items()}
        return [self._untyped.dump(value) for value in args], dumped

    def dump_result(self, value: Any) -> Any:
        """Return what the body returned as JSON."""
        return self._values[RESULT].dump(value)

    def load_result(self, value: Any) -> Any:
        """Return a stored result as the annotated type."""
        return self._values[RESULT].load(value)

    def _convert(
        self, convert: Callable[[TypedValue, Any], Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> CallArguments:
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as exc:
            raise ConversionError(f"task {self._task}: {exc}") from None
        positional = []
        for name, value in self._signature.bind_partial(*args).arguments.items():
            is_variadic = self._signature.parameters[name].kind is inspect.Parameter.VAR_POSITIONAL
            values = value if is_variadic else [value]
            positional += [convert(self._values[name], each) for each in values]
        return positional, {name: convert(self._of_keyword(name), value) for name, value in kwargs.items()}

    def _of_keyword(self, name: str) -> TypedValue:
        for parameter in self._signature.parameters.values():
            is_named = parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
            if (is_named and parameter.name == name) or parameter.kind is parameter.VAR_KEYWORD:
                return self._values[parameter.name]
        raise ConversionError(f"task {self._task}: got an unexpected keyword argument {name!r}")

    @cached_property
    def _untyped(self) -> TypedValue:
        return TypedValue(self._task, "an argument", Any)

    @cached_property
    def _values(self) -> dict[str, TypedValue]:
        """Built on first use, because an annotation may name a class that is defined below the task."""
        annotations = {name: parameter.annotation for name, parameter in self._signature.parameters.items()}
        annotations[RESULT] = self._signature.return_annotation
        given = {name: each for name, each in annotations.items() if each is not inspect.Signature.empty}
        try:  # not the function's own hints, which include that of a bound task's ``self``
            hints = get_type_hints(SimpleNamespace(__annotations__=given), self._globals, include_extras=True)
        except NameError as exc:
            raise ConversionError(
                f"task {self._task}: pydantic=True needs its annotations at run time, but {exc}. Define or import "
                "that at the top level of the task's module, outside TYPE_CHECKING"
            ) from None
        return {name: TypedValue(self._task, name, hints.get(name, Any)) for name in annotations}


def typed_call_of(tasks: Registry[Any], name: Any) -> TypedCall | None:
    """Return the converter of the named task, or None if it has none or is not registered."""
    task = tasks.find(name) if isinstance(name, str) else None
    return None if task is None else task.typed_call


def dump_call(tasks: Registry[Any], name: Any, args: Any, kwargs: Any, *, partial: bool = False) -> tuple[Any, Any]:
    """Return the arguments of a call as its message carries them. Malformed ones are left for the usual checks."""
    args = args or ()
    kwargs = kwargs or {}
    if isinstance(args, (str, bytes)) or not isinstance(args, Sequence) or not isinstance(kwargs, Mapping):
        return args, kwargs
    if name in MAP_TASKS and (typed := typed_call_of(tasks, kwargs.get("task", {}).get("task"))):
        items, _ = typed.dump_partial(kwargs["it"], {})
        return args, {**kwargs, "it": items}
    typed = typed_call_of(tasks, name)
    if typed is None:
        return args, kwargs
    return typed.dump_partial(args, kwargs) if partial else typed.dump_arguments(args, kwargs)


def dump_signatures(tasks: Registry[Any], holder: Any, keys: Sequence[str] = SIGNATURE_OPTIONS) -> Any:
    """Return a copy of the mapping ``holder``, in which the signatures under ``keys`` have JSON for arguments."""
    if not isinstance(holder, Mapping):
        return holder
    return {key: _dump_signature(tasks, value) if key in keys else value for key, value in holder.items()}


def _dump_signature(tasks: Registry[Any], signature: Any) -> Any:
    if isinstance(signature, (list, tuple)):
        return [_dump_signature(tasks, each) for each in signature]
    if not isinstance(signature, Mapping):
        return signature
    args = signature.get("args")
    kwargs = signature.get("kwargs")
    if signature.get("subtask_type"):
        kwargs = dump_signatures(tasks, kwargs, WORKFLOW_PARTS)
    else:
        args, kwargs = dump_call(tasks, signature.get("task"), args, kwargs, partial=not signature.get("immutable"))
    options = dump_signatures(tasks, signature.get("options"))
    return {**signature, "args": args or (), "kwargs": kwargs or {}, "options": options or {}}


def _plain_json(value: Any) -> str | None:
    try:
        return json.dumps(value)
    except (TypeError, ValueError):  # it contains objects
        return None


def _require_pydantic(task: str) -> None:
    needed = f"task {task}: pydantic=True needs pydantic {'.'.join(map(str, MIN_PYDANTIC))} or later"
    try:
        import pydantic
    except ImportError:
        raise AppError(f"{needed}, which is not installed: pip install pydantic") from None
    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < MIN_PYDANTIC:
        raise AppError(f"{needed}, but {pydantic.VERSION} is installed: pip install --upgrade pydantic")
