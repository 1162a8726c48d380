"""Builds what enforces ``[host PATTERN]`` in a worker and in its children. See ``broker/limits/calls``."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from greenworker.app.services import limit_store
from greenworker.base.last_steps import last_steps
from greenworker.broker.limits.calls.arbiter import Arbiter, Job
from greenworker.broker.limits.calls.gate import CallGate
from greenworker.broker.limits.calls.held_up import HeldUpCalls
from greenworker.broker.limits.calls.holds import Hold, SharedHold
from greenworker.broker.limits.calls.host_rate import HostRate
from greenworker.broker.limits.calls.line import Line
from greenworker.broker.limits.calls.link import child_gate
from greenworker.broker.limits.calls.own import IS_OWN_CALL
from greenworker.broker.limits.calls.permits import SharedPermits
from greenworker.broker.limits.calls.rules import HostLimit, HostRules, has_cluster_scope
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.notation import is_plain, parse_rates
from greenworker.broker.limits.quota_rates import LocalQuotas, SharedQuotas
from greenworker.broker.limits.rate_limits import Rate, TokenBucket
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.backends import is_patched
from greenworker.integrations.calls import own_clients
from greenworker.integrations.calls.limits import Limits, watch_unlimited_clients
from greenworker.integrations.forking import flush_libraries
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
        is_shared = any(map(has_cluster_scope, settings.hosts.values()))
        store = limit_store(settings, create=True) if is_shared or settings.worker.processes else None
        self._client = None if store is None else LimitClient(store, settings.broker.lease_timeout)
        self.arbiter = Arbiter(
            HostRules(settings.hosts), self._make_line, hub_calls.call, self._client, self._make_hold
        )
        self.middleware = OpenCalls(self.arbiter.gate)

    def start(self) -> None:
        """Raise StateFolderError or LimitStoreError if the store's file is unusable."""
        if self._client is not None:
            self._client.start()
            self._client.call(lambda: IS_OWN_CALL.set(True))  # or a log handler there could wait for a permit
        self.arbiter.start()
        _use(self.arbiter.gate)

    def stop(self) -> None:
        """Go on admitting calls until the process exits: its threads and shutdown handlers may still make some."""
        if last_steps.is_reserved:
            last_steps.add(self._end_at_exit)
        else:
            self.arbiter.gate.spares_others = True  # the program that has embedded the worker goes on
            self._end()

    def terminate(self) -> None:
        """Like ``stop``, but fail the calls of tasks. The process will be killed if their threads hold up its exit."""
        self.arbiter.gate.refuse_tasks()
        self.stop()

    def _end_at_exit(self) -> None:
        flush_libraries()  # these two would come later, and may send what they have buffered to a limited host
        logging.shutdown()
        self._end()

    def _end(self) -> None:
        self.arbiter.stop()
        if self._client is not None:
            self._client.stop()

    def count_sharers(self, scope: str) -> int:
        """Return the number of processes that share a limit of this scope, as far as this one knows."""
        processes = self._worker.settings.worker.processes or 1
        if scope == "cluster":
            return max(processes, self._worker.consumer.cluster.members.count)
        return processes

    def _make_line(self, limit: HostLimit, call_soon: Callable[[Job], None]) -> Line:
        name, worker = f"[host {limit.key}]", self._worker
        is_cluster = limit.section.running_scope == "cluster"
        requests = self.arbiter.requests
        rate = self._make_rate(name, limit, call_soon)
        is_shared = is_cluster or worker.settings.worker.processes
        if requests is None or not (limit.max_running and is_shared):
            return Line(limit.max_running, rate, None)
        name_in_scope = name if is_cluster else f"{name}@{worker.family}"
        permits = SharedPermits(name_in_scope, limit.max_running, requests, time.monotonic, call_soon)
        held_up = HeldUpCalls(name_in_scope, limit.max_running, requests, time.monotonic, call_soon)
        return Line(limit.max_running, rate, permits, held_up)

    def _make_hold(self, limit: HostLimit, call_soon: Callable[[Job], None]) -> Hold:
        name = f"[host {limit.key}]"
        requests = self.arbiter.requests
        is_cluster = limit.hold_scope == "cluster"
        if requests is None or not (is_cluster or self._worker.settings.worker.processes):
            return Hold()
        name_in_scope = name if is_cluster else f"{name}@{self._worker.family}"
        return SharedHold(name_in_scope, requests, time.monotonic, call_soon)

    def _make_rate(self, name: str, limit: HostLimit, call_soon: Callable[[Job], None]) -> Rate | None:
        """A worker's rate is divided among its processes, and without a store, the cluster's among the nodes."""
        if limit.rate is None:
            return None
        scope = limit.section.rate_scope
        quotas = parse_rates(limit.section.rate_limit)
        requests = self.arbiter.requests
        clock = self._worker.clock
        rate: Rate
        if scope != "cluster" or requests is None:
            count_sharers = partial(self.count_sharers, scope)
            rate = TokenBucket(limit.rate, count_sharers) if is_plain(quotas) else LocalQuotas(quotas, count_sharers)
        elif is_plain(quotas):
            rate = HostRate(name, limit.rate, requests, clock, call_soon)
        else:
            client = requests.client
            rate = SharedQuotas(name, quotas, calls=client, clock=clock, call_soon=call_soon, on_granted=lambda: None)
        rate.burst = limit.section.burst
        return rate


def limit_child(settings: Settings, descriptor: int) -> Middleware:
    """Have this child's calls wait for the worker's arbiter, which ``descriptor`` leads to."""
    gate = child_gate(HostRules(settings.hosts), descriptor)
    _use(gate)
    return OpenCalls(gate)


def _use(gate: CallGate) -> None:
    own_clients.install()
    Limits.gate = gate
    registry.limit_calls()
    watch_unlimited_clients(gate)
    if not is_patched():
        gate.follow_threads()
