"""Wraps a library's methods in hooks, if they have the expected parameters."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from greenworker.base.introspection import signature_of

type Method = Callable[..., Any]


class MethodHook(NamedTuple):
    """``call`` gets the original method, and then its arguments. ``parameters`` are the first ones after ``self``."""

    owner: str
    method: str
    call: Method
    parameters: tuple[str, ...] = ()


def install_hooks(module: str, *hooks: MethodHook) -> None:
    """Install all hooks or none. Raise AttributeError if a method is missing or has other parameters."""
    owners = [getattr(sys.modules[module], hook.owner) for hook in hooks]
    for owner, hook in zip(owners, hooks, strict=True):
        if not _has_parameters(getattr(owner, hook.method), hook.parameters):
            raise AttributeError(f"expected {hook.owner}.{hook.method} to take ({', '.join(hook.parameters)})")
    for owner, hook in zip(owners, hooks, strict=True):
        original = getattr(owner, hook.method)
        if getattr(original, "greenworker_hook", None) != hook:  # httpx2.alias_httpx() gives one module both names
            _set_hook(owner, hook, original)


def remove_wrapper(owner: type, name: str, wrapper: Any) -> None:
    """Take ``wrapper`` off a method, also from under a hook. Leave it if the project has wrapped the method again."""
    original = wrapper.__wrapped__
    method = getattr(owner, name)
    if method is wrapper:
        setattr(owner, name, original)
    elif hasattr(method, "greenworker_hook") and getattr(method, "__wrapped__", None) is wrapper:
        _set_hook(owner, method.greenworker_hook, original)


def _set_hook(owner: type, hook: MethodHook, original: Method) -> None:
    wrapper: Any = _wrap(original, hook.call)
    wrapper.greenworker_hook = hook
    setattr(owner, hook.method, wrapper)


def _has_parameters(method: Any, expected: tuple[str, ...]) -> bool:
    try:
        parameters = signature_of(method).parameters
    except (TypeError, ValueError):  # it is missing, or no function
        return False
    if any(each.kind is each.VAR_POSITIONAL for each in parameters.values()):  # an APM agent's wrapper
        return True
    names = tuple(name for name in parameters if name != "self")
    return names[: len(expected)] == expected


def _wrap(original: Method, call: Method) -> Method:
    def observed(*args: Any, **kwargs: Any) -> Any:
        return call(original, *args, **kwargs)

    async def observed_async(*args: Any, **kwargs: Any) -> Any:
        return await call(original, *args, **kwargs)

    return functools.wraps(original)(observed_async if inspect.iscoroutinefunction(call) else observed)
