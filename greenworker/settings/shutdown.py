"""How long a warm shutdown waits for running tasks.

Unless ``[worker] shutdown_timeout`` is set, it waits as Celery does: until they have finished, or the service manager
or the operator ends the process. Only the late-acked tasks of an App are requeued sooner, as they are safe to repeat.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from greenworker.base import units
from greenworker.settings.model import Settings

UNATTENDED_TIMEOUT = units.HOUR
FINISHING_POOLS = ("eventlet", "threads")


class ShutdownTimeouts(NamedTuple):
    """The seconds for tasks that are acknowledged late, and for those that were acknowledged early."""

    late: float
    early: float


def shutdown_timeouts(settings: Settings, *, unlimited: float = math.inf) -> ShutdownTimeouts:
    """Return the timeouts, with ``unlimited`` where there is none."""
    timeout = settings.worker.shutdown_timeout
    if not settings.origin("worker", "shutdown_timeout").is_default:
        return ShutdownTimeouts(timeout, timeout)
    return ShutdownTimeouts(timeout if settings.celery_pool is None else unlimited, unlimited)


def quit_interrupts(settings: Settings) -> bool:
    """Return whether SIGQUIT interrupts running tasks. Some of Celery's pools cannot, so their tasks always finish.

    A supervisor sends it for a second Ctrl-C too, and an operator who sets a timeout accepts interruptions.
    """
    has_timeout = not settings.origin("worker", "shutdown_timeout").is_default
    return settings.celery_pool not in FINISHING_POOLS or has_timeout or bool(settings.worker.processes)


def unattended_timeouts(settings: Settings) -> ShutdownTimeouts:
    """Return the timeouts of a shutdown that nobody else would end, such as that of a reload."""
    return shutdown_timeouts(settings, unlimited=UNATTENDED_TIMEOUT)
