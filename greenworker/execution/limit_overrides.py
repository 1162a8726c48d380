"""Rate and time limits set by remote control, which override those in the code."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from greenworker.app.options import check_limits
from greenworker.app.registry import Registry
from greenworker.app.task import Task
from greenworker.broker.limits.notation import check_rates
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import RATE, TIME, now

logger = logging.getLogger(__name__)


class TaskLimits:
    """Changes the limits of tasks, effective from their next start. Any thread may use it, but only one at a time."""

    def __init__(
        self,
        tasks: Registry[Task],
        rates: RateLimits,
        changes: StateTable,
        changed_at: StateTable,
    ) -> None:
        """``changes`` persists the overrides: task name -> option -> value. For ``changed_at`` see
        ControlState in consumer/consumer.py.
        """
        self.close_breakers: Callable[[str, str | None], list[str]] = lambda pattern, key: []  # see Breakers.close
        self._tasks = tasks
        self._rates = rates
        self._changes = changes
        self._changed_at = changed_at
        self._originals: dict[str, dict[str, Any]] = {}  # the values in the code of overridden options

    def enforce(self, task: Task) -> None:
        """Put the current rate limit of ``task`` into effect. Call this in the loop, before its messages arrive."""
        self._rates.limit(task.name, task.rate_limit, task.declared_function)

    def set_rate(self, name: str, rate: str | float | None) -> None:
        """Set a task's rate limit: any without a key, such as ``"10/m"``, 0 for none, or None to restore the code's.

        Raise NotRegistered for an unknown task, and ValueError for an invalid rate.
        """
        task = self._tasks[name]
        check_rates(f"task {name}, rate_limit", rate, task.declared_function)
        self._changed_at.put({f"{RATE} {name}": now()})
        self._change(task, {"rate_limit": rate}, reset=rate is None)

    def set_time(self, name: str, soft: float | None, hard: float | None) -> None:
        """Set a task's time limits in seconds. None means no limit, but if both are None, restore the code's.

        Raise NotRegistered for an unknown task, and ValueError if the soft limit exceeds the hard one.
        """
        task = self._tasks[name]
        check_limits(f"task {name}", hard, soft)
        self._changed_at.put({f"{TIME} {name}": now()})
        self._change(task, {"soft_time_limit": soft, "time_limit": hard}, reset=soft is None and hard is None)

    def apply(self) -> None:
        """Apply the overrides from before this worker started, and log them, since the code does not show them."""
        for name, options in self._changes.entries.items():
            if name in self._tasks:
                self._assign(self._tasks[name], options)
                values = ", ".join(f"{option} = {value}" for option, value in options.items())
                logger.warning("Task %s: %s, set by remote control; this overrides its code", name, values)

    def _change(self, task: Task, options: Mapping[str, Any], *, reset: bool) -> None:
        changed = dict(self._changes.entries.get(task.name, {}))
        if reset:
            originals = self._originals.get(task.name, {})
            self._assign(task, {option: originals[option] for option in options if option in originals})
            changed = {option: value for option, value in changed.items() if option not in options}
        else:
            self._assign(task, options)
            changed.update(options)
        if changed:
            self._changes.put({task.name: changed})
        else:
            self._changes.remove(task.name)

    def _assign(self, task: Task, options: Mapping[str, Any]) -> None:
        originals = self._originals.setdefault(task.name, {})
        for option, value in options.items():
            originals.setdefault(option, getattr(task, option))
            setattr(task, option, value)
        self.enforce(task)
