"""Observes the calls of ``smtplib``, and the time that a task spends in them."""

from __future__ import annotations

import functools
from typing import Any

from greenworker.base.observations import (
    CallEnded,
    CallStarted,
    Observation,
    Report,
)
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    OPEN_CALL,
    CallTiming,
    failure_in,
    guarded,
    host_name,
    next_number,
    refusal_in,
    report_for_call,
)

MAIL_SERVER = "_greenworker_server"  # an attribute of an SMTP connection


def mail_server(smtp: Any, host: str = "localhost", port: int = 0, *args: Any, **kwargs: Any) -> str:
    if not port and host.count(":") == 1:
        host, _, given = host.partition(":")
        port = int(given)
    return host_name(host, port or smtp.default_port)


@guarded
def _note_server(smtp: Any, *args: Any, **kwargs: Any) -> None:
    setattr(smtp, MAIL_SERVER, mail_server(smtp, *args, **kwargs))


@guarded
def _report_mail(report: Report, seen: Observation) -> None:
    report(seen)


def _smtp_connect(original: Method, smtp: Any, /, *args: Any, **kwargs: Any) -> Any:
    _note_server(smtp, *args, **kwargs)
    return _smtp_command(True, original, smtp, *args, **kwargs)


def _smtp_command(is_call: bool, original: Method, smtp: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Time the outermost command. Connecting and sending are calls; any other command is one only if it is refused."""
    report = report_for_call()
    if report is None or OPEN_CALL in vars(smtp):
        return original(smtp, *args, **kwargs)
    server = vars(smtp).get(MAIL_SERVER, "smtp")  # it may have connected before the hooks were installed
    number = next_number()
    if is_call:
        _report_mail(report, CallStarted(number, server))
    refusals: list[str] = []  # ``_smtp_getreply`` adds to it
    failure = ""
    timing = CallTiming(server)
    try:
        setattr(smtp, OPEN_CALL, refusals)
        return original(smtp, *args, **kwargs)
    except OSError as exc:
        refusals.append(refusal_in(exc))
        failure = failure_in(exc)
        raise
    finally:
        timing.end()
        vars(smtp).pop(OPEN_CALL, None)
        refusal = refusals[0] if refusals else ""
        if refusal and not is_call:
            _report_mail(report, CallStarted(number, server))
        if refusal or is_call:
            _report_mail(report, CallEnded(number, refusal, failure="" if refusal else failure))


def _smtp_getreply(original: Method, smtp: Any, /) -> Any:
    reply = original(smtp)
    if 400 <= reply[0] < 500:
        vars(smtp).get(OPEN_CALL, []).append(f"SMTP {reply[0]}")
    return reply


def install() -> None:
    commands = "docmd", "ehlo", "helo", "starttls", "login", "mail", "rcpt", "data"
    install_hooks(
        "smtplib",
        MethodHook("SMTP", "connect", _smtp_connect, ("host", "port")),
        MethodHook("SMTP", "getreply", _smtp_getreply),
        MethodHook("SMTP", "sendmail", functools.partial(_smtp_command, True)),
        *(MethodHook("SMTP", command, functools.partial(_smtp_command, False)) for command in commands),
    )
