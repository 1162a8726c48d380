"""How many tasks a search past a rate-limited backlog may take, and where it begins."""

import pytest

from greenworker.broker.search import DEPTH, SearchResult
from greenworker.execution.scheduling.look_ahead import MIN_KEPT, LookAhead, Returning
from greenworker.execution.scheduling.scheduler import Backlog
from greenworker.execution.scheduling.waits import RATE


def review(look_ahead, now, waiting, free_slots=2):
    backlog = Backlog(
        "newsletter", "celery", waiting, RATE, 5.0, size=100, running=0, received=8, ended=0, awaits_results=False
    )
    return look_ahead.review(
        now,
        [backlog],
        prefetch=8,
        is_full=True,
        free_slots=free_slots,
        count_unsettled=lambda: {"celery": waiting},
        can_hand_back=lambda queue: False,
    )


@pytest.mark.parametrize(
    ("free_slots", "is_fixed", "limits"),
    [(2, False, [MIN_KEPT]), (50, False, [50]), (2, True, [2]), (0, False, [])],
    ids=["few slots", "many slots", "chosen prefetch", "no slot"],
)
def test_a_worker_with_few_slots_searches_for_more_tasks_than_it_can_start(free_slots, is_fixed, limits):
    plan = review(LookAhead(Returning.RELEASE, 1_000_000, is_fixed=is_fixed), 10.0, 8, free_slots)
    assert [search.limit for search in plan.searches] == limits


def test_a_search_keeps_its_place_while_the_worker_briefly_holds_nothing():
    look_ahead = LookAhead(Returning.RELEASE, 1_000_000)
    (first,) = review(look_ahead, 10.0, waiting=2).searches
    look_ahead.note_search(first, SearchResult(0, has_more=False, is_partial=True, read=DEPTH, skippable=DEPTH))
    assert not review(look_ahead, 10.25, waiting=0).searches
    (second,) = review(look_ahead, 10.5, waiting=2).searches
    assert second.start > DEPTH / 2
