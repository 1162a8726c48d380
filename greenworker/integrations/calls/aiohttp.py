"""Observes the calls of aiohttp's client."""

from __future__ import annotations

from functools import partial
from typing import Any
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    OpenCall,
    await_response,
    begin_call,
    guarded,
    host_name,
    report_body_end,
)

# By the id of the body's reader, which takes no attributes. Only the reader's callback keeps a call alive.
_calls: WeakValueDictionary[int, OpenCall] = WeakValueDictionary()


def session_host(session: Any, method: str, str_or_url: Any, **options: Any) -> str:
    parts = urlsplit(str(str_or_url))
    if not parts.hostname:
        parts = urlsplit(str(session._base_url))
    return host_name(parts.hostname or "", parts.port, parts.scheme)


async def _session_request(original: Method, /, *args: Any, **kwargs: Any) -> Any:
    """aiohttp's public hooks would have to be added to each session, and the project may have made one at import."""
    begin = partial(begin_call, session_host, *args, **kwargs)
    return await await_response(begin, original(*args, **kwargs), _follow_body)


@guarded
def _follow_body(call: OpenCall, response: Any) -> bool:
    reader = response.content
    if reader.is_eof() or reader.exception() is not None:
        return False
    _calls[id(reader)] = call
    reader.on_eof(partial(report_body_end, call))
    return True


def _set_exception(original: Method, reader: Any, /, exc: BaseException, *args: Any, **kwargs: Any) -> Any:
    """aiohttp calls this when a body breaks off or stalls, but also when the task closes the response."""
    if (call := _calls.pop(id(reader), None)) is not None:
        is_closed_by_task = type(exc).__name__ == "ClientConnectionError"
        report_body_end(call, _total_timeout(reader) if is_closed_by_task else exc)
    return original(reader, exc, *args, **kwargs)


@guarded
def _total_timeout(reader: Any) -> TimeoutError | None:
    """Return an error if ``ClientTimeout.total`` has passed, which aiohttp raises without telling the reader."""
    try:
        reader._timer.assert_timeout()
    except TimeoutError:
        return TimeoutError()  # a new one, whose traceback keeps nothing alive
    return None


def install() -> None:
    install_hooks(
        "aiohttp",
        MethodHook("ClientSession", "_request", _session_request, ("method", "str_or_url")),
        MethodHook("StreamReader", "set_exception", _set_exception, ("exc",)),
    )
