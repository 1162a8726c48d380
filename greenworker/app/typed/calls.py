"""Converts the arguments of calls and signatures, each by the annotation of its parameter."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import SimpleNamespace
from typing import Any, get_type_hints

from greenworker.app.registry import Registry
from greenworker.app.typed.hints import CallArguments, Hinted, attach, detach, with_header
from greenworker.app.typed.values import RESULT, ChangedValueError, TypedValue
from greenworker.base.introspection import signature_of
from greenworker.errors import AppError, ConversionError

MIN_PYDANTIC = (2, 11)  # the first that can read a field by its name as well as by its alias
SIGNATURE_OPTIONS = ("link", "link_error", "chain", "chord")
WORKFLOW_PARTS = ("tasks", "header", "body")
MAP_TASKS = ("celery.map", "celery.starmap")
PREPENDED_COUNTS = (1, 3, 0)  # a signature is called with a result, with an errback's arguments, or with nothing


class TypedCall:
    """Converts the arguments and the result of one task. All methods raise ConversionError."""

    def __init__(self, task: str, function: Callable[..., Any]) -> None:
        """Raise AppError if pydantic is missing or too old."""
        _require_pydantic(task)
        self._task = task
        self._signature = signature_of(function)
        self._globals = getattr(inspect.unwrap(function), "__globals__", {})

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Return the arguments for a message, which ``detach`` splits into JSON and a header."""
        return self._convert(TypedValue.dump, args, kwargs)

    def load_arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any] | None = None
    ) -> CallArguments:
        """Return the arguments for the body. ``headers`` are those of their message."""
        return self._convert(TypedValue.load, *attach(args, kwargs, headers))

    def dump_partial(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Like ``dump_arguments``, for a signature: more arguments will be put before ``args``."""
        dumped = {name: self._of_keyword(name).dump(value) for name, value in kwargs.items()}
        fitting = (count for count in PREPENDED_COUNTS if self._accepts(count + len(args), kwargs))
        return self.dump_positional(args, next(fitting, 1)), dumped

    def dump_positional(self, args: Sequence[Any], start: int = 0) -> list[Any]:
        """Dump arguments that probably begin at position ``start``. Invalid ones are left for the worker to refuse."""
        dumped = []
        for position, value in enumerate(args, start):
            try:
                *_, name = self._signature.bind_partial(*range(position + 1)).arguments
                dumped.append(self._values[name].dump(value))
            except ChangedValueError:
                raise
            except TypeError:  # it may be meant for another parameter
                dumped.append(value if isinstance(value, Hinted) else self._untyped.dump(value))
        return dumped

    def _accepts(self, positional_count: int, kwargs: Mapping[str, Any]) -> bool:
        try:
            self._signature.bind(*range(positional_count), **kwargs)
        except TypeError:  # the answer
            return False
        return True

    def dump_result(self, value: Any) -> Any:
        """Return what the body returned as JSON."""
        return self._values[RESULT].dump_result(value)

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


def dump_call(
    tasks: Registry[Any], name: Any, args: Any, kwargs: Any, headers: Any = None, *, partial: bool = False
) -> tuple[Any, Any, str]:
    """Return the arguments of a call as its message carries them, and the header with their hints.

    ``headers`` has the hints of arguments that were dumped before. Malformed arguments are left for the usual checks.
    """
    args = args or ()
    kwargs = kwargs or {}
    if isinstance(args, (str, bytes)) or not isinstance(args, Sequence) or not isinstance(kwargs, Mapping):
        return args, kwargs, ""
    if name in MAP_TASKS and (typed := typed_call_of(tasks, kwargs.get("task", {}).get("task"))):
        is_starmap = name == "celery.starmap"
        calls = [typed.dump_positional(item if is_starmap else [item]) for item in kwargs["it"]]
        values, _, header = detach(list(itertools.chain(*calls)), {})
        return args, {**kwargs, "it": _regrouped(values, calls) if is_starmap else values}, header
    typed = typed_call_of(tasks, name)
    if typed is None:
        return args, kwargs, ""
    dump = typed.dump_partial if partial else typed.dump_arguments
    return detach(*dump(*attach(args, kwargs, headers)))


def attach_to_map(calls: Sequence[Sequence[Any]], headers: Mapping[str, Any]) -> list[list[Any]]:
    """Like ``attach``, for the calls of ``map`` and ``starmap``."""
    values, _ = attach(list(itertools.chain(*calls)), {}, headers)
    return _regrouped(values, calls)


def _regrouped(values: Sequence[Any], calls: Sequence[Sequence[Any]]) -> list[list[Any]]:
    remaining = iter(values)
    return [list(itertools.islice(remaining, len(call))) for call in calls]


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
    options = dump_signatures(tasks, signature.get("options")) or {}
    if signature.get("subtask_type"):
        kwargs = dump_signatures(tasks, kwargs, WORKFLOW_PARTS)
    else:
        is_partial = not signature.get("immutable")
        args, kwargs, header = dump_call(
            tasks, signature.get("task"), args, kwargs, options.get("headers"), partial=is_partial
        )
        options = with_header(options, header)
    return {**signature, "args": args or (), "kwargs": kwargs or {}, "options": options}


def _require_pydantic(task: str) -> None:
    needed = f"task {task}: pydantic=True needs pydantic {'.'.join(map(str, MIN_PYDANTIC))} or later"
    try:
        import pydantic
    except ImportError:
        raise AppError(f"{needed}, which is not installed: pip install pydantic") from None
    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < MIN_PYDANTIC:
        raise AppError(f"{needed}, but {pydantic.VERSION} is installed: pip install --upgrade pydantic")
