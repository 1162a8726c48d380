"""Prefetch is slots times a multiplier, plus headroom for deferred tasks that changes in coarse steps."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.broker.source import AMPLE_BYTES
from greenworker.consumer.queues import MIN_HEADROOM, Prefetch, headroom_for


@dataclass
class Slots:
    size: int


@dataclass
class Recorder:
    prefetches: list[int] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)

    def set_prefetch(self, count: int) -> None:
        self.prefetches.append(count)

    def set_prefetch_bytes(self, size: int) -> None:
        self.sizes.append(size)


def make(size: int = 10, multiplier: float = 2.0, limit: int = 1000) -> tuple[Prefetch, Slots, Recorder]:
    slots, recorder = Slots(size), Recorder()
    return Prefetch(slots, multiplier, limit), slots, recorder  # type: ignore[arg-type]


def test_prefetch_follows_pool_size() -> None:
    prefetch, slots, source = make()
    assert prefetch.begin() == 20
    prefetch.apply(source, 0)  # type: ignore[arg-type]
    assert source.prefetches == []
    slots.size = 15
    prefetch.apply(source, 0)  # type: ignore[arg-type]
    assert source.prefetches == [30]


def test_a_paced_count_leaves_room_for_batches_and_deferred_tasks() -> None:
    prefetch, _, source = make(size=1_000)
    prefetch.begin()
    prefetch.adjustment = 500
    prefetch.pace(source, 64)  # type: ignore[arg-type]
    prefetch.apply(source, 5)  # type: ignore[arg-type]
    prefetch.adjustment = -1_990
    prefetch.apply(source, 0)  # type: ignore[arg-type]
    assert source.prefetches == [564, 564 + MIN_HEADROOM, 10]


def test_prefetch_is_never_zero_which_means_unlimited() -> None:
    assert make(size=1, multiplier=0.1)[0].begin() == 1


def test_deferred_tasks_do_not_use_up_slot_prefetch() -> None:
    prefetch, _, source = make()
    base = prefetch.begin()
    for deferred in range(501):
        prefetch.apply(source, deferred)  # type: ignore[arg-type]
        assert prefetch.target() - deferred > base - 1
    assert len(source.prefetches) <= 5


def test_messages_being_moved_do_not_use_up_slot_prefetch() -> None:
    prefetch, _, source = make()
    base = prefetch.begin()
    for moving in range(0, 3_000, 10):
        prefetch.apply(source, 0, moving)  # type: ignore[arg-type]
        assert prefetch.target() - moving >= base
    for moving in range(3_000, -1, -10):
        prefetch.apply(source, 0, moving)  # type: ignore[arg-type]
    assert prefetch.target() == base


def test_byte_limit_is_lower_at_startup_and_after_crashes() -> None:
    prefetch, source = Prefetch(Slots(10), 2.0, 1_000, 64_000_000), Recorder()  # type: ignore[arg-type]
    assert prefetch.begin_bytes() == 8_000_000
    for deaths in (0, 0, 1, 2, 2, 0, 100):
        prefetch.apply_bytes(source, deaths)  # type: ignore[arg-type]
    assert source.sizes == [64_000_000, 8_000_000, 1_000_000, 64_000_000, 3]
    assert prefetch.begin_bytes() == 64_000_000, "this process has had a task, and has not died of it"


def test_byte_limit_is_not_lowered_at_startup_with_ample_memory() -> None:
    prefetch = Prefetch(Slots(10), 2.0, 1_000, AMPLE_BYTES)  # type: ignore[arg-type]
    assert prefetch.begin_bytes() == AMPLE_BYTES


def test_prefetch_returns_to_baseline_without_deferred_tasks() -> None:
    prefetch, _, source = make()
    base = prefetch.begin()
    for deferred in [*range(0, 1000, 7), *range(1000, -1, -7), 0]:
        prefetch.apply(source, deferred)  # type: ignore[arg-type]
    assert source.prefetches[-1] == base


@given(st.lists(st.integers(0, 5_000), min_size=1), st.integers(0, 2_000))
def test_headroom_is_bounded_and_sufficient(counts: list[int], limit: int) -> None:
    room = 0
    for deferred in counts:
        room = headroom_for(deferred, room, limit)
        assert 0 <= room <= limit + MIN_HEADROOM
        assert room > min(deferred, limit) or deferred == 0


@pytest.mark.parametrize("deferred", [5, 15, 16, 100])
def test_small_change_keeps_headroom(deferred: int) -> None:
    room = headroom_for(deferred, 0, 1000)
    assert headroom_for(deferred - 1, room, 1000) == room
