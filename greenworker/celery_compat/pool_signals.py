"""The signals that depend on Celery's pool.

Rule: the worker's own process gets those of the pool that is named, and those of prefork if none is. A receiver that
Celery never calls has never been tried, and may undo what ``worker_init`` has set up.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

from celery import signals

from greenworker.app.app import App
from greenworker.execution.isolation.modes import Modes
from greenworker.settings.baseline import PREFORK
from greenworker.settings.model import Settings

PROCESS_SIGNALS = (signals.worker_process_init, signals.worker_process_shutdown)
SENT_BY_POOL = {PREFORK: PROCESS_SIGNALS, "solo": (signals.worker_process_init,)}
OWN_PACKAGES = ("celery", "greenworker")


def withheld_signals(settings: Settings) -> list[Any]:
    """Return those of PROCESS_SIGNALS that are not sent in the worker's own process."""
    sent = PROCESS_SIGNALS if settings.worker.process_signals else SENT_BY_POOL.get(str(settings.celery_pool), ())
    return [signal for signal in PROCESS_SIGNALS if signal not in sent]


def describe_withheld(app: App) -> Iterator[str]:
    """Yield a warning that names the receivers that are not called, unless the operator has decided."""
    settings = app.settings
    receivers = [f"{name} ({signal.name})" for signal in withheld_signals(settings) for name in _receivers(signal)]
    if receivers and settings.worker.process_signals is None and Modes(app).has_green_tasks:
        yield (
            f"As in Celery's {settings.celery_pool} pool, the worker's own process does not call these receivers: "
            f"{', '.join(receivers)}. To call them, set [worker] process_signals = yes. To hide this line, set it to no"
        )


def _receivers(signal: Any) -> Iterator[str]:
    for _, entry in signal.receivers:
        receiver = entry() if isinstance(entry, weakref.ref) else entry
        module = getattr(receiver, "__module__", None) or ""
        if receiver is not None and module.partition(".")[0] not in OWN_PACKAGES:
            yield f"{module}.{getattr(receiver, '__qualname__', type(receiver).__qualname__)}"
