"""Observes the calls of httpx, and of httpx2, which the SDKs of OpenAI and Anthropic use."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from greenworker.integrations.calls.accounts import account_of
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    OpenCall,
    await_response,
    begin_call,
    guarded,
    host_name,
    report_answer,
    report_body_end,
    report_end,
)

# By request and by response. An attribute would break the pickling of both.
_calls: WeakKeyDictionary[Any, OpenCall] = WeakKeyDictionary()


def _url_host(holder: Any) -> str:
    return host_name(holder.url.host, holder.url.port, holder.url.scheme)


@guarded
def _begin_request(request: Any) -> OpenCall | None:
    account = account_of(request.headers.raw)
    call = begin_call(_url_host, request)
    if call is not None:
        call.account = account
    return call


def _handle_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    call = _begin_request(request)
    try:
        response = original(transport, request, *args, **kwargs)
    except BaseException as exc:
        report_end(call, exc)
        raise
    report_answer(call, response, partial(_follow_body, request))
    return response


async def _handle_async_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    call = _begin_request(request)
    return await await_response(call, original(transport, request, *args, **kwargs), partial(_follow_body, request))


@guarded
def _follow_body(request: Any, call: OpenCall, response: Any) -> bool:
    if response.is_closed:
        return False
    _calls[request] = _calls[response] = call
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


def _watch_errors(library: Any) -> None:
    """httpx gives each error its request. Wrapping the stream to catch the error would add work for each chunk."""
    original = library.RequestError.request

    def set_request(error: BaseException, request: Any) -> None:
        original.fset(error, request)
        _end_body(request, error)

    library.TransportError.request = original.setter(set_request)


def install(module: str = "httpx") -> None:
    install_hooks(
        module,
        MethodHook("HTTPTransport", "handle_request", _handle_request, ("request",)),
        MethodHook("AsyncHTTPTransport", "handle_async_request", _handle_async_request, ("request",)),
        MethodHook("Response", "close", _close),
        MethodHook("Response", "aclose", _aclose),
    )
    _watch_errors(sys.modules[module])


def install_httpx2() -> None:
    install("httpx2")
