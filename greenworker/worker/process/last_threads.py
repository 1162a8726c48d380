"""The non-daemon threads that a project has left running when its worker stops. Python waits for them at exit."""

from __future__ import annotations

import logging
import threading

logger = logging.getLogger(__name__)

WARNING_DELAY = 5.0  # seconds. The idle threads of executors are gone long before


def warn_of_last_threads() -> None:
    """Name the threads that are still holding up the exit after WARNING_DELAY, in case they never end."""
    timer = threading.Timer(WARNING_DELAY, _warn)
    timer.daemon = True
    timer.start()


def _warn() -> None:
    others = (each for each in threading.enumerate() if each is not threading.main_thread())
    names = sorted(each.name for each in others if not each.daemon)
    if names:
        logger.warning(
            "Waiting for %d thread(s) of the project before exiting, as Celery does: %s. If a thread never ends, give "
            "it daemon=True, or stop it in worker_shutdown. [worker] shutdown_timeout limits this wait",
            len(names),
            ", ".join(names[:10]),
        )


def join_last_threads() -> None:
    """Wait for the threads as the interpreter does at exit, which ``exec`` skips. That also ends idle executors."""
    threading._shutdown()  # type: ignore[attr-defined]
