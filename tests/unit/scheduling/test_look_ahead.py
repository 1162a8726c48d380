"""How many tasks a search past a rate-limited backlog may take."""

import pytest

from greenworker.scheduling.look_ahead import MIN_KEPT, LookAhead, Returning
from greenworker.scheduling.scheduler import Backlog
from greenworker.scheduling.waits import RATE


@pytest.mark.parametrize(
    ("free_slots", "is_fixed", "limits"),
    [(2, False, [MIN_KEPT]), (50, False, [50]), (2, True, [2]), (0, False, [])],
    ids=["few slots", "many slots", "chosen prefetch", "no slot"],
)
def test_a_worker_with_few_slots_searches_for_more_tasks_than_it_can_start(free_slots, is_fixed, limits):
    backlog = Backlog(
        "newsletter", "celery", 8, RATE, waited=5.0, size=100, running=0, received=8, ended=0, awaits_results=False
    )
    plan = LookAhead(Returning.RELEASE, 1_000_000, is_fixed=is_fixed).review(
        10.0,
        [backlog],
        prefetch=8,
        is_full=True,
        free_slots=free_slots,
        count_unsettled=lambda: {"celery": 8},
        can_hand_back=lambda queue: False,
        is_strict=False,
    )
    assert [search.limit for search in plan.searches] == limits
