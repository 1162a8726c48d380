"""What a node reports about closed limits while its slots are full, so that the scheduler never gets as far as them."""

import time
from types import SimpleNamespace

import pytest

from greenworker.broker.limits.calls.backlog import CallBacklog
from greenworker.broker.limits.calls.holds import Hold
from greenworker.broker.limits.calls.line import Line
from greenworker.broker.limits.calls.rules import HostRules
from greenworker.broker.limits.calls.status import HostStatus
from greenworker.control.limit_waits import LimitWaits
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import SLOT
from greenworker.settings.named import HostSettings


def host_status(pause):
    """Return the status of a host that the task "a" has called once, and for which no call waits."""
    rules = HostRules({"api.test": HostSettings(max_running=5, obey_retry_after=True)})
    limit = rules.find("api.test:443")
    line = Line(5, None, None)
    line.hold = Hold()
    line.hold.extend(time.monotonic(), pause)
    calls = CallBacklog([limit])
    calls.change("a", limit, 1)
    calls.change("a", limit, -1)
    return HostStatus(rules, {(limit.key, True, False): line}, calls)


@pytest.mark.parametrize(
    ("pause", "runs", "holds"),
    [(3_600, 1, True), (0, 1, False), (3_600, 100, False)],
    ids=["paused", "open", "few of its runs call the host"],
)
def test_a_paused_host_holds_a_backlog_that_also_lacks_slots(pause, runs, holds):
    stats = TaskStats("a")
    stats.ended = runs
    stats.note_wait(SLOT, time.monotonic())
    node = SimpleNamespace(
        scheduler=SimpleNamespace(statistics=SimpleNamespace(by_name={"a": stats}, host_status=host_status(pause))),
        settings=SimpleNamespace(worker=SimpleNamespace(processes=1)),
        history=SimpleNamespace(ended_since=lambda since: []),
        ledger=SimpleNamespace(at=lambda stage: []),
    )
    [wait] = LimitWaits(node, SimpleNamespace(rates=SimpleNamespace(by_task={}))).of_names()
    assert wait.holds == holds
