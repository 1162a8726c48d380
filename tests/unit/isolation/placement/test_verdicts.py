"""What holds for every sequence of proposals, and how the delays grow."""

import random

import pytest
from greenworker.isolation.placement.decisions import Setup, decide
from greenworker.isolation.placement.verdict_file import from_rows, to_rows
from greenworker.isolation.placement.verdicts import FIXED, LEARNED, SENT_BACK, UNDONE, Cause, Place, Verdict

from greenworker.base.units import DAY, HOUR
from greenworker.sharing.hazards import CHANGED, NO_LINE, Hazard

PREFORK = Setup(is_prefork=True)
BARS = [cause for cause in Cause if Verdict(cause).place is Place.BARRED]
OTHERS = [cause for cause in Cause if cause not in BARS]


def steps(is_prefork):
    """Yield the verdict before, the proposal and the verdict after, for 200 lives of a task name."""
    for seed in range(200):
        chance = random.Random(seed)
        verdict = Verdict(Cause.NEW if is_prefork else Cause.BEGINS_GREEN)
        now = DAY
        for _ in range(40):
            now += chance.choice([0, 1, 20, 600, 2 * HOUR])
            cause = chance.choice(BARS if chance.random() < 0.08 else OTHERS)
            hazard = Hazard("a", CHANGED, "key", chance.random() < 0.5, False, *NO_LINE)
            proposed = Verdict(cause, "{text}", now, hazard=hazard if cause is Cause.SHARES else None)
            before, verdict = verdict, decide(verdict, proposed, Setup(is_prefork))
            yield before, proposed, verdict


@pytest.mark.parametrize("is_prefork", [True, False])
def test_rules_for_all_projects(is_prefork):
    reached = set()
    for before, proposed, after in steps(is_prefork):
        reached.add(after.cause)
        assert after is before or (after.cause, after.since) == (proposed.cause, proposed.since)
        assert after.stands_until <= after.since + DAY
        assert after.reason
        if before.cause in FIXED:
            assert after is before
        if before.cause in SENT_BACK and proposed.cause in (Cause.EXAMINED, Cause.MAY_GAIN):
            assert (after.place is Place.GREEN) == (proposed.since >= before.stands_until)
        if before.cause in SENT_BACK and proposed.cause in UNDONE:
            assert after.place is Place.GREEN
        if before.place is Place.BARRED and proposed.cause in (Cause.EXAMINED, Cause.MAY_GAIN, *SENT_BACK):
            assert after is before
        if before.cause is Cause.NEW and proposed.cause in UNDONE:
            assert after is before, "there is no move to undo"
        if after is not before and after.cause in LEARNED:
            assert from_rows(to_rows({"a": [after]})) == {"a": [after]}
    assert reached >= LEARNED


def test_in_a_prefork_project_a_bar_outweighs_all_else():
    for before, proposed, after in steps(is_prefork=True):
        is_firm = proposed.hazard is not None and proposed.hazard.is_firm
        if proposed.place is Place.BARRED and (before.cause is not Cause.USES_GEVENT or is_firm):
            assert after.place is Place.BARRED
        if before.place is Place.BARRED and before.cause is not Cause.SHARING_ERROR:
            assert after is before


def test_in_another_project_a_name_that_needs_the_worker_gets_it():
    for before, proposed, after in steps(is_prefork=False):
        if Cause.USES_GEVENT in (before.cause, proposed.cause) and before.cause not in FIXED:
            assert after.cause is Cause.USES_GEVENT


def delays(green_for, way_back=Cause.MAY_GAIN):
    verdict = Verdict(Cause.EXAMINED, version="1")
    for _ in range(4):
        verdict = decide(verdict, Verdict(Cause.BLOCKS, since=verdict.since + green_for), PREFORK)
        yield verdict.stands_until - verdict.since
        verdict = decide(verdict, Verdict(way_back, since=verdict.stands_until), PREFORK)
        assert verdict.version == "1", "the same code is not examined again"


def test_delay_grows_unless_the_name_has_been_green_for_long_or_the_move_was_wrong():
    assert list(delays(10)) == [30, 120, 480, 1920]
    assert list(delays(2 * HOUR)) == list(delays(10, Cause.NO_BETTER)) == [30] * 4


def test_undone_move_is_not_repeated_at_once():
    undone = Verdict(Cause.FAILS_IN_CHILDREN, since=0, returns=1)
    assert decide(undone, Verdict(Cause.BLOCKS, since=599), PREFORK) is undone
    assert decide(undone, Verdict(Cause.BLOCKS, since=600), PREFORK).returns == 2
