"""Observes the calls of httpx, and of httpx2, which the SDKs of OpenAI and Anthropic use."""

from __future__ import annotations

from typing import Any

from greenworker.integrations.calls.accounts import account_of
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    OpenCall,
    await_response,
    begin_call,
    guarded,
    host_name,
    report_answer,
    report_end,
)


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
    report_answer(call, response)
    return response


async def _handle_async_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    return await await_response(_begin_request(request), original(transport, request, *args, **kwargs))


def install(module: str = "httpx") -> None:
    install_hooks(
        module,
        MethodHook("HTTPTransport", "handle_request", _handle_request, ("request",)),
        MethodHook("AsyncHTTPTransport", "handle_async_request", _handle_async_request, ("request",)),
    )


def install_httpx2() -> None:
    install("httpx2")
