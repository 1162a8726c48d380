"""How long the first green run of a name keeps the others waiting."""

import pytest
from greenworker.isolation.placement.head_start import HeadStarts
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.verdicts import Cause, Verdict


def begin(*warm_ups, seconds=0.0):
    """Start the first run of the first name at time 0."""
    profiles = [
        Profile(str(number), Verdict(Cause.EXAMINED, warm_up=each, waited=seconds))
        for number, each in enumerate(warm_ups)
    ]
    head_starts = HeadStarts({each.name: each for each in profiles})
    head_starts.on_start(profiles[0], "first", 0.0)
    return head_starts, profiles


def wait(head_starts, profile):
    if profile not in head_starts.cold:
        return 0
    return next(tenths / 10 for tenths in range(1_000) if not head_starts.holds(profile, None, tenths / 10))


@pytest.mark.parametrize(
    ("warm_ups", "own", "other"),
    [((None, None), 1, 1), ((0, 0), 1, 0.1), ((3, 0), 6, 6), ((0, 0, 3), 1, 1), ((0, 0.2), 1, 0.4), ((60, 0), 10, 10)],
)
def test_head_start_follows_the_warm_up_in_children(warm_ups, own, other):
    head_starts, profiles = begin(*warm_ups)
    assert [wait(head_starts, each) for each in profiles[:2]] == [own, other]


@pytest.mark.parametrize(("seconds", "own", "other"), [(0.1, 5, 5), (2, 5, 0.1), (30, 1, 0.1)])
def test_short_first_run_is_awaited_although_the_children_have_shown_no_set_up(seconds, own, other):
    head_starts, profiles = begin(0, 0, seconds=seconds)
    assert [wait(head_starts, each) for each in profiles] == [own, other]


def test_subtask_of_the_first_run_does_not_wait_for_it():
    head_starts, (_, other) = begin(3, 0)
    assert [head_starts.holds(other, parent, 0.0) for parent in ("first", "another")] == [False, True]


def test_name_waits_ten_seconds_for_all_others_together():
    head_starts, (_, second, third) = begin(4, 4, 0)
    assert head_starts.holds(third, None, 0.0)
    head_starts.on_start(second, "second", 8.0)
    assert [head_starts.holds(third, None, now) for now in (9.0, 10.0)] == [True, False]


def test_success_ends_it():
    head_starts, profiles = begin(3, 3)
    head_starts.on_end(profiles[0], 0.1, has_succeeded=True)
    assert [wait(head_starts, each) for each in profiles] == [0, 0]


def test_after_a_failure_the_next_run_has_it_but_not_for_ever():
    head_starts, (profile,) = begin(None)
    waits = []
    for _ in range(3):
        head_starts.on_end(profile, 0.1, has_succeeded=False)
        assert wait(head_starts, profile) == 0
        head_starts.on_start(profile, "next", 0.0)
        waits.append(wait(head_starts, profile))
    assert waits == [1, 1, 0]


def run_alone(head_starts, profile, seconds):
    """End the present run, start the next, and return how long the others wait for it."""
    head_starts.on_end(profile, seconds, has_succeeded=True)
    if profile in head_starts.cold:
        head_starts.on_start(profile, "next", 0.0)
    return wait(head_starts, profile)


def test_only_a_run_of_about_the_usual_length_ends_it():
    head_starts, (profile,) = begin(0, seconds=0.1)
    assert [run_alone(head_starts, profile, each) for each in [0.001] * 10 + [0.06]] == [5] * 10 + [0]


@pytest.mark.parametrize(("seconds", "runs"), [(0.25, 4), (0.0001, 100)])
def test_it_ends_soon_if_all_runs_have_become_quick(seconds, runs):
    head_starts, (profile,) = begin(0, seconds=2)
    assert [run_alone(head_starts, profile, seconds) for _ in range(runs)] == [5] * (runs - 1) + [0]


def test_thread_safe_names_take_no_turns_with_other_names():
    first, second = (Profile(name, Verdict(Cause.BEGINS_GREEN)) for name in "ab")
    examined = Profile("c", Verdict(Cause.EXAMINED))
    first.verdict = second.verdict = examined.verdict  # as after a restart
    head_starts = HeadStarts({each.name: each for each in (first, second, examined)})
    head_starts.on_start(first, "first", 0.0)
    assert [wait(head_starts, each) for each in (first, second, examined)] == [1, 0, 0]
    head_starts.on_start(examined, "examined", 0.0)
    assert wait(head_starts, second) == 0


def test_restart_of_a_thread_safe_name_is_no_slower_than_its_first_start():
    profile = Profile("a", Verdict(Cause.BEGINS_GREEN))
    profile.verdict = Verdict(Cause.EXAMINED, waited=3, warm_up=2)
    head_starts = HeadStarts({"a": profile})
    head_starts.on_start(profile, "first", 0.0)
    assert wait(head_starts, profile) == 1
    assert run_alone(head_starts, profile, 0.01) == 0
