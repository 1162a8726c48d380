"""Observes the calls of aiohttp's client."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from greenworker.integrations.calls.accounts import account_of
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    await_response,
    begin_call,
    guarded,
    host_name,
)


def _session_host(session: Any, method: str, str_or_url: Any, **options: Any) -> str:
    parts = urlsplit(str(str_or_url))
    if not parts.hostname:
        parts = urlsplit(str(session._base_url))
    return host_name(parts.hostname or "", parts.port, parts.scheme)


@guarded
def _session_account(session: Any, *args: Any, headers: Any = None, auth: Any = None, **options: Any) -> int:
    merged = session.headers.copy()
    if isinstance(headers, Mapping | list | tuple):  # reading an iterator would take them from the request
        merged.update(headers)
    if auth := auth or getattr(session, "auth", None):
        merged["Authorization"] = auth.encode()
    return account_of(merged.items())


async def _session_request(original: Method, /, *args: Any, **kwargs: Any) -> Any:
    """aiohttp's public hooks would have to be added to each session, and the project may have made one at import."""
    call = begin_call(_session_host, *args, **kwargs)
    if call is not None:
        call.account = _session_account(*args, **kwargs) or 0
    return await await_response(call, original(*args, **kwargs))


def install() -> None:
    install_hooks("aiohttp", MethodHook("ClientSession", "_request", _session_request, ("method", "str_or_url")))
