"""The services whose limit the worker does not search for, because a run that meets it usually loses its work."""

from __future__ import annotations

from typing import NamedTuple

from greenworker.base.observations import LOCK_PREFIX, SSH_PREFIX

FIXED_SHARE = 0.5  # of its time at such a service that gives a name the limit. It keeps that down to half the share


class FixedLimit(NamedTuple):
    """``cause`` and ``reason`` are for ``inspect concurrency``. ``notice`` is logged when tasks first wait."""

    cause: str
    reason: str
    notice: str


MAIL = FixedLimit(
    "mail",
    "a mail server gets one task per core, unless max_running is set",
    "Tasks that send mail through {host} run {baseline} at once, as in prefork, because finding the server's limit "
    "would lose mail. If it takes more, set max_running in [limit {task}]",
)
SSH = FixedLimit(
    "ssh",
    "an SSH server gets one task per core, unless max_running is set",
    "Tasks that log in to {host} run {baseline} at once, as in prefork, because OpenSSH refuses more than 10 logins "
    "at once by default. If the server takes more, set max_running in [limit {task}]",
)
LOCK = FixedLimit(
    "lock",
    "its runs take turns with this lock, so more at once would only wait",
    "Task {task} spends most of its time under one Redis lock, so it runs one at a time. More would only wait for the "
    "lock, and might give up",
)


def fixed_limit_of(host: str) -> FixedLimit:
    if host.startswith(LOCK_PREFIX):
        return LOCK
    return SSH if host.startswith(SSH_PREFIX) else MAIL
