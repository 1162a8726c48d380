"""Observes the logins of paramiko, on which Fabric and most SFTP clients are built, and of AsyncSSH."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from greenworker.base.observations import SSH_PREFIX, SshLogin, current_report
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import guarded, host_name


@guarded
def _report_login(address: Any) -> None:
    report = current_report()
    is_known = isinstance(address, tuple) and address[1] != 0  # for a ProxyCommand, paramiko makes one up
    if report is not None and is_known:
        report(SshLogin(SSH_PREFIX + host_name(address[0], address[1])))


def _start_client(original: Method, transport: Any, /, *args: Any, **kwargs: Any) -> Any:
    is_tunneled = hasattr(getattr(transport, "sock", None), "get_transport")  # its peer would be the jump host
    if not is_tunneled:
        with suppress(OSError):  # the server has hung up, which the login itself reports
            _report_login(transport.getpeername())
    return original(transport, *args, **kwargs)


def _connection_made(original: Method, connection: Any, transport: Any, /) -> Any:
    _report_login(transport.get_extra_info("peername"))
    return original(connection, transport)


def install_paramiko() -> None:
    install_hooks("paramiko", MethodHook("Transport", "start_client", _start_client))


def install_asyncssh() -> None:
    install_hooks("asyncssh", MethodHook("SSHClientConnection", "connection_made", _connection_made, ("transport",)))
