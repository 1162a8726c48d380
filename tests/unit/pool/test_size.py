"""PoolSize: the wanted size, the ceiling and the autoscale range, and errors for invalid resizes."""

from __future__ import annotations

import pytest

from greenworker.green.backends import get_backend
from greenworker.pool.base import CAPABILITIES
from greenworker.pool.size import PoolSize, ResizeError
from greenworker.settings.kinds import SlotRange
from greenworker.worker.steps import make_pool

Bench = tuple[PoolSize, list[int]]


def make(slots: int = 10, span: SlotRange | None = None, pool: str = "threads") -> Bench:
    """Return a PoolSize and the list of sizes that its callback reports."""
    told: list[int] = []
    made = make_pool(pool, get_backend(pool), slots, wake=lambda: None)
    return PoolSize(made, span, lambda: told.append(made.size)), told


def test_size_is_minimum_of_wanted_and_ceiling() -> None:
    size, told = make()
    size.set_wanted(20)
    size.set_ceiling(15)
    size.set_wanted(40)
    size.set_wanted(12)
    size.set_wanted(30)
    size.set_ceiling(None)
    assert told == [20, 15, 12, 15, 30]


def test_grow_and_shrink() -> None:
    size, told = make()
    assert (size.grow(5), size.shrink(3), size.grow()) == (15, 12, 13)
    assert told == [15, 12, 13]


@pytest.mark.parametrize("slots", [0, -1, 10, 1.5, True, "2", None])
def test_invalid_shrink_is_rejected(slots: object) -> None:
    size, told = make()
    with pytest.raises(ResizeError, match="the pool has 10"):
        size.shrink(slots)  # type: ignore[arg-type]
    assert not told


def test_grow_and_shrink_move_the_range() -> None:
    size, _ = make(10, SlotRange(20, 10))
    size.grow(15)
    assert size.span == (25, 10)
    size.shrink(20)
    assert size.span == (25, 5)


def test_update_brings_the_pool_into_the_range() -> None:
    size, told = make(10, SlotRange(20, 10))
    assert size.update(maximum=50, minimum=30) == (50, 30)
    assert size.update(maximum=40) == (40, 30)
    assert told == [30]


@pytest.mark.parametrize(("maximum", "minimum"), [(5, None), (None, 21), (0, 0), (2_000_000, 1)])
def test_invalid_range_is_rejected(maximum: int | None, minimum: int | None) -> None:
    size, _ = make(10, SlotRange(20, 10))
    with pytest.raises(ResizeError, match="expected 1 <= min <= max"):
        size.update(maximum, minimum)
    assert size.span == (20, 10)


def test_update_without_autoscaling_is_refused() -> None:
    size, _ = make()
    with pytest.raises(ResizeError, match="--autoscale MAX,MIN"):
        size.update(20, 10)


def test_solo_pool_cannot_grow() -> None:
    size, _ = make(1, pool="solo")
    assert not CAPABILITIES["solo"].resize
    with pytest.raises(ResizeError, match="one slot"):
        size.grow()
