"""Which nodes a supervisor misses, and for how long it remembers them and their queues."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from greenworker.base.units import DAY, HOUR
from greenworker.control.cluster import Change
from greenworker.control.diagnosis.model import PROBLEM, RECENT, WARNING
from greenworker.control.diagnosis.processes import SupervisorStatus, check_processes
from greenworker.supervisor.web import roster
from greenworker.supervisor.web.replies import describe_replies, describe_revoke


class Watch:
    """A roster with a fake clock."""

    def __init__(self) -> None:
        self.now = 10 * DAY
        self.roster = roster.Roster()

    def hear(self, name: str, change: Change) -> None:
        self.now += 1.0
        for _ in range(2):  # a worker repeats it
            self.roster.note_changes({name: (change.value, self.now)})

    def poll(self, *names: str, times: int = 1) -> None:
        for _ in range(times):
            self.now += 10.0
            self.roster.note_poll(names)
            self.roster.note_consumers({name: [f"for {name}"] for name in names}, ())

    def levels(self) -> dict[str, str]:
        status = SupervisorStatus(self.now, missing_nodes=self.roster.missing())
        return {finding.subject: finding.level for finding in check_processes(status)}


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> Watch:
    watch = Watch()
    monkeypatch.setattr(roster, "time", SimpleNamespace(time=lambda: watch.now))
    watch.hear("a", Change.JOINED)
    watch.poll("a")
    return watch


def test_busy_node_may_miss_two_polls(watch: Watch) -> None:
    for _ in range(2):
        watch.poll(times=2)
        assert not watch.levels()
        watch.poll("a")


def test_silent_node_is_a_problem_for_an_hour_and_its_queue_stays_while_it_has_messages(watch: Watch) -> None:
    watch.poll(times=3)
    watch.now += HOUR - 60.0
    assert watch.levels() == {"a": PROBLEM}
    for filled, expected in (["for a"], ["for a"]), ([], []):
        watch.now += DAY
        watch.roster.note_consumers({}, filled)
        assert list(watch.roster.queues) == expected and not watch.levels()


def test_node_that_comes_back_leaves_a_warning_for_a_while(watch: Watch) -> None:
    watch.hear("a", Change.LOST)
    assert watch.levels() == {"a": PROBLEM}
    watch.hear("a", Change.JOINED)
    assert watch.levels() == {"a": WARNING}
    watch.now += RECENT
    assert not watch.levels()


def test_clean_stop_and_restart_are_no_finding_even_if_one_process_has_missed_the_stop(watch: Watch) -> None:
    watch.hear("a", Change.LEFT)
    watch.poll("a")  # it finishes its tasks
    watch.hear("a", Change.LOST)
    watch.poll(times=5)
    assert not watch.levels()
    watch.hear("a", Change.JOINED)
    assert not watch.levels()


def test_names_of_a_reload_and_nodes_without_remote_control_are_not_missed(watch: Watch) -> None:
    watch.hear("deaf@host", Change.JOINED)
    watch.poll("a", "a.old-123@host", "a.new-1@host")
    watch.poll("a", times=5)
    assert not watch.levels()


def test_node_without_heartbeats_is_only_a_warning(watch: Watch) -> None:
    watch.poll("a", "b")
    watch.poll("a", times=3)
    assert watch.levels() == {"b": WARNING}


def test_replies_are_put_into_words_with_errors_and_silent_nodes() -> None:
    replies = {"a": {"ok": "paused"}, "b": {"ok": "paused"}, "c": {"error": "KeyError('pause')"}}
    assert describe_replies("pause", replies, ["d"]) == (
        "Failed on c: this command is not supported. paused (2 nodes). "
        "No reply from d, where the command may have had no effect"
    )


def test_nodes_without_the_queue_have_not_failed() -> None:
    lacking = {"a": {"error": "queue 'mail' is not consumed here; consumed queues: celery"}}
    assert describe_replies("pause", {**lacking, "b": {"ok": "paused"}}, []) == "paused (1 node)"
    assert describe_replies("pause", lacking, ["b"], is_stored=True) == (
        "No reply from b. A greenworker node applies the command when it returns"
    )


@pytest.mark.parametrize(
    ("found", "said"),
    [
        ({}, "so it will not start. No worker that replied was running it"),
        ({"nodes": ["a"], "unconfirmed": ["a"]}, "It may still be running on a, which did not confirm its end"),
        ({"replies": {"a": {"error": "cannot terminate"}}}, "not start again. Failed on a: cannot terminate"),
    ],
)
def test_only_a_confirmed_end_is_called_a_termination(found: dict, said: str) -> None:
    answer = {"replies": {}, "nodes": [], "unconfirmed": [], "still_running": [], **found}
    text = describe_revoke(1, answer, [])
    assert text.startswith("The task is revoked") and text.endswith(said)
