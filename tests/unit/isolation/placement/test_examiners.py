"""When a task has to leave an idle child to the name that it examines."""

from types import SimpleNamespace

import pytest
from greenworker.isolation.placement.examiners import Examiners
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.verdicts import Cause, Verdict


@pytest.mark.parametrize(
    ("idle", "waiting", "busy", "displaces"),
    [("b", "ab", 7, True), ("b", "a", 7, False), ("b", "ab", 6, False), ("ab", "ab", 7, False), ("", "ab", 8, False)],
)
def test_last_free_child_goes_to_the_waiting_name_that_it_examines(idle, waiting, busy, displaces):
    profiles = {name: Profile(name, Verdict(Cause.NEW)) for name in "ab"}
    candidates = SimpleNamespace(examiners=lambda: {profile: name for name, profile in profiles.items()})
    examiners = Examiners(SimpleNamespace(is_idle=idle.__contains__), candidates, None, lambda: 8)
    assert examiners.would_displace(profiles["a"], busy, waiting.__contains__) == displaces
