"""Observes the calls of httpx, and of httpx2, which the SDKs of OpenAI and Anthropic use."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    OpenCall,
    await_response,
    begin_call,
    guarded,
    host_name,
    is_error_answer,
    is_sampled,
    objects_passed,
    report_answer,
    report_body_end,
    report_end,
)

READING_MODULES = frozenset({"httpx._transports.default", "httpx2._transports.default"})

# By response and by its transport's stream. An attribute would break the pickling of a response.
_calls: WeakKeyDictionary[Any, OpenCall] = WeakKeyDictionary()


def _url_host(holder: Any) -> str:
    return host_name(holder.url.host, holder.url.port, holder.url.scheme)


def _begin_request(request: Any) -> OpenCall | None:
    return begin_call(_url_host, request)


def _handle_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    is_in_sample = is_sampled()
    call = _begin_request(request) if is_in_sample else None
    try:
        response = original(transport, request, *args, **kwargs)
    except BaseException as exc:
        report_end(call if is_in_sample else _begin_request(request), exc)
        raise
    if is_in_sample:
        report_answer(call, response, _follow_body)
    elif is_error_answer(response):
        report_answer(_begin_request(request), response)
    return response


async def _handle_async_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    pending = original(transport, request, *args, **kwargs)
    return await await_response(partial(_begin_request, request), pending, _follow_body)


@guarded
def _follow_body(call: OpenCall, response: Any) -> bool:
    if response.is_closed:
        return False
    _calls[response.stream] = _calls[response] = call
    return True


@guarded
def _end_body(holder: Any, error: BaseException | None = None) -> None:
    if holder in _calls:
        report_body_end(_calls.pop(holder), error)


def _close(original: Method, response: Any, /) -> Any:
    """httpx also closes a response that has been read to its end."""
    _end_body(response)
    return original(response)


async def _aclose(original: Method, response: Any, /) -> Any:
    _end_body(response)
    return await original(response)


def _init_error(original: Method, error: BaseException, /, *args: Any, **kwargs: Any) -> None:
    """Wrapping the stream to catch its errors would add work for each chunk, and SDKs replace them further up."""
    original(error, *args, **kwargs)
    if (cause := sys.exception()) is not None:
        for reader in objects_passed(cause, READING_MODULES):
            _end_body(reader, cause)


def install(module: str = "httpx") -> None:
    install_hooks(
        module,
        MethodHook("HTTPTransport", "handle_request", _handle_request, ("request",)),
        MethodHook("AsyncHTTPTransport", "handle_async_request", _handle_async_request, ("request",)),
        MethodHook("Response", "close", _close),
        MethodHook("Response", "aclose", _aclose),
        MethodHook("TransportError", "__init__", _init_error),
    )


def install_httpx2() -> None:
    install("httpx2")
