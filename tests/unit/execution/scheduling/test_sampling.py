"""Whose calls are observed."""

import random

import pytest

from greenworker.execution.scheduling import sampling
from greenworker.execution.scheduling.sampling import QUIET_RATE, SAMPLED_RATE, CallSampler


@pytest.fixture(autouse=True)
def seeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampling, "_random", random.Random(1).random)


def weights(sampler: CallSampler, rate: int, seconds: int, start: float = 0.0) -> list[int]:
    return [sampler.weigh(start + number / rate) for number in range(rate * seconds)]


def test_a_quiet_name_has_every_run_observed_even_soon_after_a_burst() -> None:
    sampler = CallSampler()
    weights(sampler, 5_000, 2)
    assert set(weights(sampler, QUIET_RATE - 1, 10, start=3.5)) == {1}


@pytest.mark.parametrize("rate", [400, 2_000, 20_000])
def test_the_sample_of_a_busy_name_is_small_and_stands_for_all_runs(rate: int) -> None:
    sample = list(filter(None, weights(CallSampler(), rate, 20)))
    assert len(sample) < 1.5 * SAMPLED_RATE * 20
    assert sum(sample) == pytest.approx(rate * 20, rel=0.1)


def test_after_a_failed_call_every_run_of_a_busy_name_is_observed() -> None:
    sampler = CallSampler()
    sampler.on_failed_call(0.0)
    assert set(weights(sampler, 2_000, 5)) == {1}
