"""Decides which task names get the fixed limit of a mail server, an SSH server or a lock (``fixed_limits``).

Rule: a name gets a service's limit when its runs spend more than half of their time there, and keeps it down to a
quarter. So a task that only ends by sending a mail is not held, and one near the threshold does not go back and forth.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from greenworker.base.observations import LockTime, MailTime, SshLogin
from greenworker.execution.auto_concurrency.fixed_limits import FIXED_SHARE, LOCK
from greenworker.execution.auto_concurrency.services import Service
from greenworker.execution.auto_concurrency.task_state import RUN_WEIGHT, TaskState

LONG_LOCK_WAIT = 0.15  # of the timeout. Waiters are served at random, so others then wait several times as long


@dataclass(slots=True)
class FixedUse:
    """One run's use of services with a fixed limit."""

    service: Service | None = None  # the last one
    seconds: float = 0.0
    lock_wait: float = 0.0  # seconds
    lock_seconds: float = 0.0  # the part of ``seconds`` under a lock


class FixedRules:
    """Sets ``TaskState.fixed_service``. ``get_service`` returns the service of a host or a lock."""

    def __init__(
        self, floor: int, get_service: Callable[[str], Service], has_max_running: Callable[[str], bool]
    ) -> None:
        self._cold_runs = floor  # the first ones also import and connect, so their times say little
        self._get_service = get_service
        self._has_max_running = has_max_running

    def on_mail_time(self, task: TaskState, use: FixedUse, seen: MailTime, age: float) -> None:
        self._add_time(task, use, seen.host, seen.seconds, age)

    def on_ssh_login(self, task: TaskState, use: FixedUse, seen: SshLogin) -> None:
        """Count the whole run, since runs that start together also log in together, however long they then take."""
        keeps_to_one_server = task.ssh_host in {"", seen.host}  # a name that goes from server to server overloads none
        if keeps_to_one_server:
            self._add_time(task, use, seen.host, seconds=math.inf, age=0.0)
        task.ssh_host = seen.host

    def on_lock_time(self, task: TaskState, use: FixedUse, seen: LockTime, started_at: float, now: float) -> None:
        """Count a wait for a lock, or the time for which a run has held it."""
        is_long_wait = seen.waited > LONG_LOCK_WAIT * seen.timeout
        if is_long_wait and task.limit is not None:
            task.limit.on_long_lock_wait(started_at, now, task.running)
        if seen.held:
            task.long_holds.append(seen.held > seen.timeout)
        if not task.has_several_locks:
            task.locks.add(seen.lock)
        if task.has_several_locks:
            self._assign(task, task.fixed_service)  # this lifts the limit of a lock, but not that of a server
            return
        use.lock_wait += seen.waited
        use.lock_seconds += seen.held
        self._add_time(task, use, seen.lock, seen.held, now - started_at)

    def _add_time(self, task: TaskState, use: FixedUse, host: str, seconds: float, age: float) -> None:
        use.service = self._get_service(host)
        use.seconds += seconds
        is_mostly_there = use.seconds > FIXED_SHARE * age
        if is_mostly_there and not task.ended:  # the first runs may take long, and many more would start meanwhile
            self._assign(task, use.service)

    def on_ended(self, task: TaskState, use: FixedUse, seconds: float) -> None:
        """Count a run that has taken ``seconds``, and decide again on its name's limit."""
        has_missed_lock = use.lock_wait > 0 and not use.seconds
        if has_missed_lock:  # such a run shows nothing of its work
            return
        self._update_averages(task, use, seconds - use.lock_wait)
        if self._needs_limit(task):
            self._assign(task, use.service or task.fixed_service or task.login_server)
        else:
            self._assign(task, None)

    def _update_averages(self, task: TaskState, use: FixedUse, seconds: float) -> None:
        weight = RUN_WEIGHT
        if task.ended <= self._cold_runs + 1:  # the averages begin with the first warm run
            weight = 1.0
        task.seconds += weight * (seconds - task.seconds)
        task.fixed_seconds += weight * (min(use.seconds, seconds) - task.fixed_seconds)
        task.lock_seconds += weight * (min(use.lock_seconds, seconds) - task.lock_seconds)

    def _needs_limit(self, task: TaskState) -> bool:
        if task.ended <= self._cold_runs:  # any use counts until its share is known
            return True
        if task.fixed_service is None:
            return task.fixed_seconds > FIXED_SHARE * task.seconds
        return task.fixed_seconds >= FIXED_SHARE / 2 * task.seconds

    def _assign(self, task: TaskState, service: Service | None) -> None:
        """Give a name the limit of ``service``, or none if it is exempt from that."""
        is_server = service is not None and service.fixed_limit is not LOCK
        task.login_server = service if is_server and not self._has_max_running(task.name) else None
        if service is None or self._is_exempt(task, service):
            task.set_fixed_service(None)
        else:
            task.set_fixed_service(service)

    def _is_exempt(self, task: TaskState, service: Service) -> bool:
        if task.limit is None:  # the concurrency is fixed
            return True
        if service.fixed_limit is not LOCK:
            return self._has_max_running(task.name)  # the operator knows what the server takes
        if task.has_several_locks:  # with one for each customer or order, it does gain from more runs at once
            return True
        return task.skips_at_lock  # in turns, each run would do the work, and the backlog could grow for ever
