"""How long a warm shutdown waits for running tasks.

Unless ``[worker] shutdown_timeout`` is set, it waits as Celery does: until they have finished, or the service manager
or the operator ends the process. That includes late-acked tasks: they are safe to repeat, but not free.
"""

from __future__ import annotations

import math

from greenworker.base import units
from greenworker.settings.model import Settings

UNATTENDED_TIMEOUT = units.HOUR
FINISHING_POOLS = ("eventlet", "threads")


def shutdown_timeout(settings: Settings) -> float:
    """Return the seconds for a warm shutdown, which may be infinite."""
    timeout = settings.worker.shutdown_timeout
    return math.inf if timeout is None else timeout


def quit_interrupts(settings: Settings) -> bool:
    """Return whether SIGQUIT interrupts running tasks. Some of Celery's pools cannot, so their tasks always finish.

    A supervisor sends it for a second Ctrl-C too, and an operator who sets a timeout accepts interruptions.
    """
    has_timeout = settings.worker.shutdown_timeout is not None
    return settings.celery_pool not in FINISHING_POOLS or has_timeout or bool(settings.worker.processes)


def unattended_timeout(settings: Settings) -> float:
    """Return the seconds for a shutdown that nobody else would end, such as that of a reload."""
    timeout = settings.worker.shutdown_timeout
    return UNATTENDED_TIMEOUT if timeout is None else timeout
