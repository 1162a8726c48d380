"""Which moments of a run the signals cost anything."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from greenworker import signals
from greenworker.execution.middleware import Companions
from greenworker.middleware.signals import Signals
from tests.support.clocks import FakeClock


def receive(**told: Any) -> None:
    """Is never called."""


@pytest.fixture
def companions() -> Iterator[Companions]:
    found = Companions()
    found.use([Signals(FakeClock(), lambda: None)])
    yield found
    for signal in (signals.task_unknown, signals.task_prerun):
        signal.disconnect(receive)


def test_a_run_is_told_of_only_where_a_signal_of_that_moment_has_receivers(companions: Companions) -> None:
    signals.task_unknown.connect(receive)
    moments = companions.new
    assert [len(each) for each in (moments.refused, moments.received, moments.began, moments.ended)] == [1, 0, 0, 0]
    signals.task_prerun.connect(receive)
    moments = companions.new
    assert [len(each) for each in (moments.refused, moments.received, moments.began, moments.ended)] == [1, 0, 1, 0]
