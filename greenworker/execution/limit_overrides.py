"""Rate and time limits that operators have changed while the worker ran. They override those in the code."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from greenworker.app.options import check_limits
from greenworker.app.registry import Registry
from greenworker.app.task import Task
from greenworker.execution.state_table import StateTable
from greenworker.limits.notation import parse_rate
from greenworker.limits.rate_limits import RateLimits
from greenworker.protocol.control_state import RATE, TIME, now

logger = logging.getLogger(__name__)


class TaskLimits:
    """Changes the limits of tasks, from the next start of each on. Any thread may use it, one at a time."""

    def __init__(
        self,
        tasks: Registry[Task],
        rates: RateLimits,
        rate_changed: Callable[[str], None],
        changes: StateTable,
        told: StateTable,
    ) -> None:
        """``rate_changed`` is called with the name of a task whose rate limit was changed.

        ``changes`` keeps what was changed: task name -> option -> value. ``told``: see consumer/control_state.
        """
        self._tasks = tasks
        self._rates = rates
        self._rate_changed = rate_changed
        self._changes = changes
        self._told = told
        self._own: dict[str, dict[str, Any]] = {}  # the values that the changed options have in the code

    def enforce(self, task: Task) -> None:
        """Limit the starts of ``task`` as it says now. In the loop, before its messages come."""
        self._rates.limit(task.name, task.rate_limit)

    def set_rate(self, name: str, rate: str | float | None) -> None:
        """Limit how many of these tasks start: ``"100/s"``, ``"10/m"``, ``"1/h"``; 0: no limit; None: as in the code.

        Raises NotRegistered for an unknown task, ValueError for a rate that cannot be read.
        """
        task = self._tasks[name]
        parse_rate(rate)
        self._told.put({f"{RATE} {name}": now()})
        self._change(task, {"rate_limit": rate}, back=rate is None)
        self._rate_changed(name)

    def set_time(self, name: str, soft: float | None, hard: float | None) -> None:
        """Limit each run to so many seconds; None: no such limit. Both None: as in the code.

        Raises NotRegistered for an unknown task, ValueError for a soft limit above the hard one.
        """
        task = self._tasks[name]
        check_limits(f"task {name}", hard, soft)
        self._told.put({f"{TIME} {name}": now()})
        self._change(task, {"soft_time_limit": soft, "time_limit": hard}, back=soft is None and hard is None)

    def apply(self) -> None:
        """Apply what was changed before this worker started, and log it, since it cannot be seen in the code."""
        for name, options in self._changes.entries.items():
            if name in self._tasks:
                self._assign(self._tasks[name], options)
                told = ", ".join(f"{option} = {value}" for option, value in options.items())
                logger.warning("Task %s: %s, as set by remote control; this counts over its code", name, told)

    def _change(self, task: Task, options: Mapping[str, Any], *, back: bool) -> None:
        changed = dict(self._changes.entries.get(task.name, {}))
        if back:
            own = self._own.get(task.name, {})
            self._assign(task, {option: own[option] for option in options if option in own})
            changed = {option: value for option, value in changed.items() if option not in options}
        else:
            self._assign(task, options)
            changed.update(options)
        if changed:
            self._changes.put({task.name: changed})
        else:
            self._changes.remove(task.name)

    def _assign(self, task: Task, options: Mapping[str, Any]) -> None:
        own = self._own.setdefault(task.name, {})
        for option, value in options.items():
            own.setdefault(option, getattr(task, option))
            setattr(task, option, value)
        self._rates.limit(task.name, task.rate_limit)
