"""How long the first green run of a name keeps the others waiting."""

import pytest

from greenworker.isolation.placement.head_start import HeadStarts
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.verdicts import Cause, Verdict


def begin(*warm_ups):
    """Start the first run of the first name at time 0."""
    profiles = [Profile(str(number), Verdict(Cause.EXAMINED, warm_up=each)) for number, each in enumerate(warm_ups)]
    head_starts = HeadStarts({each.name: each for each in profiles})
    head_starts.on_start(profiles[0], 0.0)
    return head_starts, profiles


def wait(head_starts, profile):
    if profile not in head_starts.cold:
        return 0
    return next(tenths / 10 for tenths in range(1_000) if not head_starts.holds(profile, tenths / 10))


@pytest.mark.parametrize(
    ("warm_ups", "own", "other"),
    [((None, None), 1, 1), ((0, 0), 1, 0.1), ((3, 0), 6, 6), ((0, 0, 3), 1, 1), ((0, 0.2), 1, 0.4), ((60, 0), 10, 10)],
)
def test_head_start_follows_the_warm_up_in_children(warm_ups, own, other):
    head_starts, profiles = begin(*warm_ups)
    assert [wait(head_starts, each) for each in profiles[:2]] == [own, other]


def test_success_ends_it():
    head_starts, profiles = begin(3, 3)
    head_starts.on_end(profiles[0], has_succeeded=True)
    assert [wait(head_starts, each) for each in profiles] == [0, 0]


def test_after_a_failure_the_next_run_has_it_but_not_for_ever():
    head_starts, (profile,) = begin(None)
    waits = []
    for _ in range(3):
        head_starts.on_end(profile, has_succeeded=False)
        assert wait(head_starts, profile) == 0
        head_starts.on_start(profile, 0.0)
        waits.append(wait(head_starts, profile))
    assert waits == [1, 1, 0]
