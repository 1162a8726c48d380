"""The services whose limit the worker does not search for, because a run that meets it usually loses its work."""

from __future__ import annotations

from typing import NamedTuple

from greenworker.base.observations import LOCK_PREFIX, SSH_PREFIX

FIXED_SHARE = 0.5  # of its time at such a service that gives a name the limit. It keeps that down to half the share


class FixedLimit(NamedTuple):
    """``cause`` and ``reason`` are for ``inspect concurrency``."""

    cause: str
    reason: str


MAIL = FixedLimit("mail", "a mail server gets one task per core, unless max_running is set")
SSH = FixedLimit("ssh", "an SSH server gets one task per core, unless max_running is set")
LOCK = FixedLimit("lock", "its runs take turns with this lock, so more at once would only wait")


def fixed_limit_of(host: str) -> FixedLimit:
    if host.startswith(LOCK_PREFIX):
        return LOCK
    return SSH if host.startswith(SSH_PREFIX) else MAIL
