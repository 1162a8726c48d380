"""Builds what enforces ``[host PATTERN]`` in a worker and in its children. See ``broker/limits/calls``."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from greenworker.app.services import limit_store
from greenworker.broker.limits.calls.arbiter import Arbiter, Job
from greenworker.broker.limits.calls.backlog import WaitingCalls
from greenworker.broker.limits.calls.gate import CallGate
from greenworker.broker.limits.calls.line import Line
from greenworker.broker.limits.calls.link import child_gate
from greenworker.broker.limits.calls.permits import SharedPermits
from greenworker.broker.limits.calls.rules import HostLimit, HostRules
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.rate_limits import Rate, SharedRate, TokenBucket
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.backends import is_patched
from greenworker.integrations.calls.limits import Limits
from greenworker.integrations.registry import registry
from greenworker.settings.model import Settings

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController


class OpenCalls(Middleware):
    """Ends the calls that a run has left open."""

    def __init__(self, gate: CallGate) -> None:
        self._gate = gate

    def on_release(self, request: Request) -> None:
        self._gate.end_run(request.run)


class HostLimits:
    """The worker's part. It has its own connection to the store, so calls never wait behind the claims of tasks."""

    def __init__(self, worker: WorkController, hub_calls: HubCalls) -> None:
        settings = worker.settings
        self._worker = worker
        self.arbiter = Arbiter(HostRules(settings.hosts), self._make_line, hub_calls.call)
        self.middleware = OpenCalls(self.arbiter.gate)
        is_shared = any("cluster" in (each.running_scope, each.rate_scope) for each in settings.hosts.values())
        store = limit_store(settings, create=True) if is_shared or settings.worker.processes else None
        self._client = None if store is None else LimitClient(store, settings.broker.lease_timeout)

    def start(self) -> None:
        """Raise StateFolderError or LimitStoreError if the store's file is unusable."""
        if self._client is not None:
            self._client.start()
        self.arbiter.start()
        _use(self.arbiter.gate)

    def stop(self) -> None:
        self.arbiter.stop()
        if self._client is not None:
            self._client.stop()

    def waiting_calls(self, task_name: str) -> list[WaitingCalls]:
        """Return how many calls of a task name wait for each section without wildcards, here and in the children.

        Sections for which none waits are left out. This takes no lock and never blocks, so any thread may call it.
        """
        return self.arbiter.backlog.of(task_name)

    def on_fewer_waiting(self, listener: Callable[[str], object]) -> None:
        """Have ``listener`` called with a task name after one of its numbers in ``waiting_calls`` has fallen.

        It runs in the arbiter's thread, and no call is admitted until it returns.
        """
        self.arbiter.backlog.listeners.append(listener)

    def _make_line(self, limit: HostLimit, call_soon: Callable[[Job], None]) -> Line:
        name, worker = f"[host {limit.key}]", self._worker
        is_cluster = limit.section.running_scope == "cluster"
        permits = None
        if limit.max_running and self._client is not None and (is_cluster or worker.settings.worker.processes):
            name_in_scope = name if is_cluster else f"{name}@{worker.family}"
            permits = SharedPermits(name_in_scope, limit.max_running, self._client, time.monotonic, call_soon)
        return Line(limit.max_running, self._make_rate(name, limit, call_soon), permits)

    def _make_rate(self, name: str, limit: HostLimit, call_soon: Callable[[Job], None]) -> Rate | None:
        """A worker's rate is divided among its processes, and without a store, the cluster's among the nodes."""
        worker = self._worker
        rate: Rate
        if limit.rate is None:
            return None
        if limit.section.rate_scope != "cluster":
            rate = TokenBucket(limit.rate, lambda: worker.settings.worker.processes or 1)
        elif self._client is None:
            rate = TokenBucket(limit.rate, lambda: worker.consumer.cluster.members.count)
        else:
            rate = SharedRate(
                name, limit.rate, calls=self._client, clock=worker.clock, call_soon=call_soon, on_granted=lambda: None
            )
        rate.burst = limit.section.burst
        return rate


def limit_child(settings: Settings, descriptor: int) -> Middleware:
    """Have this child's calls wait for the worker's arbiter, which ``descriptor`` leads to."""
    gate = child_gate(HostRules(settings.hosts), descriptor)
    _use(gate)
    return OpenCalls(gate)


def _use(gate: CallGate) -> None:
    Limits.gate = gate
    registry.limit_calls()
    if not is_patched():
        gate.follow_threads()
