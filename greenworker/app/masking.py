"""Decides what operators see of a task's arguments, and of the errors that may repeat them.

Rules:

* Every command, view and stored record takes those texts from here. ``protocol/redaction`` has the patterns.
* Messages, results and what is sent in Celery's formats never change, because programs read them.
* Mask first, then shorten. A secret that was cut in half is not recognized.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from greenworker.base.introspection import signature_of
from greenworker.errors import MalformedMessage
from greenworker.protocol.display import bounded_repr, bounded_text
from greenworker.protocol.message import Envelope, TaskMessage, decode_task
from greenworker.protocol.redaction import MASK, is_redacted, is_secret_name, mask_error, mask_secrets, secrets_in

REPR_HEADERS = ("argsrepr", "kwargsrepr")
UNKNOWN_NAMES = ("secret",) * 100  # without their names, any positional argument may be a secret


class HasTasks(Protocol):
    """The part of an App that this module uses."""

    @property
    def tasks(self) -> Any: ...

    @property
    def settings(self) -> Any: ...


def parameters_of(app: HasTasks, name: str | None) -> Sequence[str]:
    """Return the names of the positional arguments of a task, which ``app`` may not have."""
    task = app.tasks.find(name)
    return UNKNOWN_NAMES if task is None else _positional_names(task)


def mask_arguments(app: HasTasks, name: str | None, text: str, parameters: Sequence[str] | None = None) -> str:
    """Return the ``text`` of the arguments of task ``name`` without their secrets."""
    if not text or not app.settings.task.mask_arguments:
        return text
    return mask_secrets(text, parameters_of(app, name) if parameters is None else parameters)


class MaskedCall:
    """A call as operators see it. ``parameters`` stand in for those of a task that ``app`` does not have."""

    def __init__(self, app: HasTasks, message: TaskMessage, parameters: Sequence[str] | None = None) -> None:
        self._message = message
        self._masks_names = app.settings.task.mask_arguments
        self.parameters = parameters_of(app, message.task) if parameters is None else parameters

    def texts(self, max_chars: int) -> tuple[str, str]:
        """Return short forms of the positional and the other arguments. A sender may have given its own."""
        message = self._message
        args = bounded_repr(message.args) if message.argsrepr is None else message.argsrepr
        kwargs = bounded_repr(message.kwargs) if message.kwargsrepr is None else message.kwargsrepr
        return bounded_text(self._mask(args), max_chars), bounded_text(self._mask(kwargs), max_chars)

    @property
    def is_hidden_by_sender(self) -> bool:
        """Whether the sender has hidden arguments with ``argsrepr`` or ``kwargsrepr``, also those of a later step."""
        message = self._message
        if any(is_redacted(given, value) for _, value, given in self._parts()):
            return True
        return _has_hidden_step([message.chain, message.callbacks, message.errbacks, message.chord])

    def replacements(self) -> dict[str, str]:
        """Return the texts to show in place of the whole ``args`` and ``kwargs``, for those that have a secret."""
        texts = {}
        for key, value, given in self._parts():
            if given is not None and is_redacted(given, value):
                texts[key] = self._mask(given)
            elif (masked := self._mask(whole := repr(value))) != whole:
                texts[key] = masked
        return texts

    def error(self, text: str) -> str:
        """Return an error's message or traceback without secrets, including the values of the masked arguments."""
        return mask_error(text, self._secrets)

    @functools.cached_property
    def _secrets(self) -> set[str]:
        secrets: set[str] = set()
        for _, value, given in self._parts():
            if given is not None and is_redacted(given, value):
                secrets.update(each for each in secrets_in(value, is_secret=True) if each not in given)
        if self._masks_names:
            by_name = dict(zip(self.parameters, self._message.args, strict=False))
            secrets.update(secrets_in([by_name, self._message.kwargs]))
        return secrets

    def _parts(self) -> list[tuple[str, Any, str | None]]:
        message = self._message
        return [("args", list(message.args), message.argsrepr), ("kwargs", dict(message.kwargs), message.kwargsrepr)]

    def _mask(self, text: str) -> str:
        return mask_secrets(text, self.parameters) if self._masks_names else text


def _has_hidden_step(linked: list[Any]) -> bool:
    """Return whether a signature, at any depth of a workflow, has its own text for its arguments."""
    for each in linked:  # which grows meanwhile
        if isinstance(each, list | tuple):
            linked.extend(each)
        elif isinstance(each, Mapping):
            if any(each.get(name) is not None for name in REPR_HEADERS):
                return True
            linked.extend(each.values())
    return False


def masked_content(
    app: HasTasks, envelope: Envelope, content: Mapping[str, Any], parameters: Sequence[str]
) -> dict[str, Any]:
    """Mask the ``content`` of a stored message: its ``args`` and ``kwargs``, or the ``body`` if that is not decoded."""
    try:
        return {**content, **MaskedCall(app, decode_task(envelope, ("json",)), parameters).replacements()}
    except MalformedMessage:
        texts = [str(envelope.headers[key]) for key in REPR_HEADERS if envelope.headers.get(key) is not None]
    if texts:  # no pattern finds the secrets in a pickle
        return {"arguments": mask_arguments(app, None, " ".join(texts), parameters)}
    return {"body": mask_error(content["body"])}


def masked_headers(app: HasTasks, headers: Mapping[str, Any], parameters: Sequence[str]) -> dict[str, Any]:
    """Mask the headers of a stored message. Besides the project's own, they have its arguments and errors as text."""
    masked = dict(headers)
    for name, value in headers.items():
        text = str(value)
        if name in REPR_HEADERS:
            shown = mask_arguments(app, None, text, parameters)
        else:
            shown = MASK if is_secret_name(name) else mask_error(text)
        if shown != text:
            masked[name] = shown
    return masked


@functools.lru_cache(maxsize=1024)
def _positional_names(task: Any) -> list[str]:
    try:
        parameters = signature_of(task.declared_function).parameters.values()
    except (TypeError, ValueError):  # a built-in function may have no signature
        return []
    return [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
