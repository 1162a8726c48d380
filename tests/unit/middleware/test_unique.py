"""How long a unique task keeps others out."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker import App
from greenworker.app.context import TaskContext
from greenworker.app.send.unique import add_lock
from greenworker.broker.sqlite.limits import SqliteLimits
from greenworker.errors import Retry
from greenworker.execution.outcome import Outcome, Retried, Succeeded
from greenworker.limits.client import LimitClient
from greenworker.limits.store import LimitStoreOptions, PermitClaim
from greenworker.middleware.unique import UniqueLocks
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.settings import Settings
from tests.support.clocks import FakeClock
from tests.support.execution import make_request
from tests.support.polling import wait_until

PERIOD = 0.001  # seconds


@pytest.fixture
def calls(tmp_path: Path) -> Iterator[LimitClient]:
    calls = LimitClient(SqliteLimits(tmp_path / "limits.db", LimitStoreOptions(create=True)), 60.0)
    calls.start()
    yield calls
    calls.stop()


@pytest.mark.parametrize(
    ("outcome", "keeps"), [(Retried(Retry(when=3600), ""), True), (Retried(Retry(), ""), False), (Succeeded(1), False)]
)
def test_a_task_keeps_others_out_until_its_retry_is_due(calls: LimitClient, outcome: Outcome, keeps: bool) -> None:
    """However short its period is: that counts from then on."""
    request = make_request(args=[], kwargs={}, headers={LOCK_HEADER: ["unique:key", PERIOD]})
    locks = UniqueLocks(calls, FakeClock())
    locks.before_run(request)
    locks.on_outcome(request, outcome)
    calls.store.acquire([PermitClaim("waits", "one", PERIOD)])
    wait_until(lambda: holder(calls, "waits") == "other", 5.0, "the period is over")
    assert holder(calls, "unique:key") == (request.id if keeps else "other")


def test_a_retry_with_other_arguments_keeps_others_out_that_equal_it(calls: LimitClient) -> None:
    app = App("shop", settings=Settings(), set_as_current=False)
    sync = app.task(name="shop.sync", unique="by args for 1h")(lambda number: None)
    names: list[str] = []
    for number in (1, 2):
        message = app.message("shop.sync", (number,), None, {})
        add_lock(message, sync)
        names.append(message.headers[LOCK_HEADER][0])
    request = make_request(app=app, task="shop.sync", args=[1], kwargs={}, headers={LOCK_HEADER: [names[0], 3600.0]})
    locks = UniqueLocks(calls, FakeClock())
    locks.before_run(request)
    locks.on_outcome(request, Retried(Retry(when=60, signature={"args": [2], "kwargs": {}}), ""))
    assert [holder(calls, name) for name in names] == ["other", request.id]


def test_a_task_can_pass_its_headers_on() -> None:
    """Another one that was sent with the name of its lock would be taken for an equal call."""
    request = make_request(headers={LOCK_HEADER: ["unique:key", PERIOD], "tenant": "acme"})
    assert TaskContext.of(request.message).headers == {"tenant": "acme"}


def holder(calls: LimitClient, name: str) -> str:
    """Who has the place, now that another one claims it."""
    [answer] = calls.store.acquire([PermitClaim(name, "other", 60.0)])
    return answer.holder
