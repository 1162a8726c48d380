"""How long a unique task holds its lock."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker import App
from greenworker.app.context import TaskContext
from greenworker.app.send.unique import add_lock
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.store import LimitStoreOptions, PermitClaim
from greenworker.broker.sqlite.limits import SqliteLimits
from greenworker.errors import Retry
from greenworker.execution.middleware.unique import UniqueLocks
from greenworker.execution.outcome import Outcome, Retried, Succeeded
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.settings import Settings
from tests.support.clocks import FakeClock
from tests.support.execution.fakes import make_request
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
def test_lock_is_held_until_retry_is_due(calls: LimitClient, outcome: Outcome, keeps: bool) -> None:
    """The lock period, however short, starts when the retry is due."""
    request = make_request(args=[], kwargs={}, headers={LOCK_HEADER: ["unique:key", PERIOD]})
    locks = UniqueLocks(calls, FakeClock())
    locks.before_run(request)
    locks.on_outcome(request, outcome)
    calls.store.acquire([PermitClaim("waits", "one", PERIOD)])
    wait_until(lambda: holder(calls, "waits") == "other", 5.0, "the period is over")
    assert holder(calls, "unique:key") == (request.id if keeps else "other")


def test_retry_with_other_arguments_moves_lock_to_new_key(calls: LimitClient) -> None:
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


def test_lock_header_is_hidden_from_task_context() -> None:
    """If a task forwarded the header, the new task would be treated as a duplicate."""
    request = make_request(headers={LOCK_HEADER: ["unique:key", PERIOD], "tenant": "acme"})
    assert TaskContext.of(request.message).headers == {"tenant": "acme"}


def holder(calls: LimitClient, name: str) -> str:
    """Claim the lock as "other" and return its holder."""
    [answer] = calls.store.acquire([PermitClaim(name, "other", 60.0)])
    return answer.holder
