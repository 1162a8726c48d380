"""The default strategy's handling of a task message."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from greenworker.base.clock import SystemClock
from greenworker.consumer.strategy import DefaultStrategy, TaskServices
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import MiddlewareStack
from tests.support.execution.fakes import make_request


def test_request_is_removed_from_ledger_if_admission_fails() -> None:
    """The caller dead-letters the message. A leftover request would block shutdown."""

    def fail(request: object) -> None:
        raise ValueError("a fault")

    services: Any = TaskServices(
        ledger=Ledger(),
        scheduler=None,
        dispatcher=SimpleNamespace(admit=fail, released={}),  # type: ignore[arg-type]
        dead_letters=SimpleNamespace(),  # type: ignore[arg-type]
        settler=SimpleNamespace(),  # type: ignore[arg-type]
        middleware=MiddlewareStack(),
        clock=SystemClock(),
    )
    request = make_request()
    with pytest.raises(ValueError, match="a fault"):
        DefaultStrategy(request.task, services)(request.message, request.delivery)
    assert len(services.ledger) == 0
    assert services.ledger.wait_empty(0.0)
