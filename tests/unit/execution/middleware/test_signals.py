"""The signals middleware adds no hooks for signals without receivers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from greenworker import signals
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.middleware.signals import Signals
from tests.support.clocks import FakeClock


def receive(**told: Any) -> None:
    """A receiver that is never called."""


@pytest.fixture
def middleware() -> Iterator[MiddlewareStack]:
    found = MiddlewareStack()
    found.use([Signals(FakeClock(), lambda: None)])
    yield found
    for signal in (signals.task_unknown, signals.task_prerun):
        signal.disconnect(receive)


def test_hook_is_installed_only_if_its_signal_has_receivers(middleware: MiddlewareStack) -> None:
    signals.task_unknown.connect(receive)
    moments = middleware.new
    assert [len(each) for each in (moments.on_refused, moments.on_received, moments.before_run, moments.after_run)] == [
        1,
        0,
        0,
        0,
    ]
    signals.task_prerun.connect(receive)
    moments = middleware.new
    assert [len(each) for each in (moments.on_refused, moments.on_received, moments.before_run, moments.after_run)] == [
        1,
        0,
        1,
        0,
    ]
