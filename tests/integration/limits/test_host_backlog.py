"""A backlog for a limited host waits unstarted, where it takes no slots and its time limits are not running."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.counting import CountingMailServer, CountingServer
from tests.support.worker import Worker

pytestmark = pytest.mark.full


class Site(NamedTuple):
    """``thirty`` and ``two`` take that many calls at once, ``paced`` five a second, and ``any`` and ``mail`` one."""

    scene: Scene
    thirty: CountingServer
    two: CountingServer
    paced: CountingServer
    any: CountingServer
    mail: CountingMailServer
    pausing: CountingServer
    spent: CountingServer
    start_worker: Callable[..., Worker]

    def lines(self, tag: str, event: str) -> list[dict[str, Any]]:
        return [line for line in self.scene.journal.lines() if (line["tag"], line["event"]) == (tag, event)]

    def wait_for(self, count: int, tag: str, event: str) -> list[dict[str, Any]]:
        wait_until(lambda: len(self.lines(tag, event)) >= count, 60.0, f"{count} of {event}")
        return self.lines(tag, event)

    def in_slots(self, tag: str) -> list[int]:
        """Return the number of tasks in the slots after each start and each end."""
        changes = [1 if line["event"] == "start" else -1 for line in self.scene.journal.lines() if line["tag"] == tag]
        return list(itertools.accumulate(changes))

    def use_of_thirty(self, tag: str) -> float:
        """Return the share of the limit that 300 calls of two seconds have used, while more of them were waiting."""
        starts = self.thirty.counts.starts[tag]
        return (240 * 2 / 30) / (starts[270] - starts[30])

    def max_in_slots(self, tag: str) -> int:
        return max(self.in_slots(tag))


@pytest.fixture(scope="module", params=["redis", "rabbitmq"])
def site(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Site]:
    """It has the two examples of the README, with a soft limit."""
    with (
        CountingServer() as thirty,
        CountingServer() as two,
        CountingServer() as paced,
        CountingServer() as any_host,
        CountingMailServer() as mail,
        CountingServer() as pausing,
        CountingServer() as spent,
    ):
        scene = open_module_scene(request.param, results="redis")
        sections = {
            "worker": {"concurrency": 100, "children": 8},
            "task tests.webhook": {"isolation": "green", "soft_time_limit": "7s"},
            "task tests.patient": {"isolation": "green"},
            "task tests.prepared": {"isolation": "green"},
            "task tests.several": {"isolation": "green"},
            "task tests.parent": {"isolation": "green"},
            f"host {thirty.host}": {"max_running": 30, "running_scope": "cluster"},
            f"host {two.host}": {"max_running": 2},
            f"host {paced.host}": {"rate_limit": "5/s", "max_running": ""},
            f"host {mail.host}": {"max_running": 1, "running_scope": "cluster"},
            f"host {pausing.host}": {"obey_retry_after": "yes"},
            f"host {spent.host}": {"rate_limit": "2/s, 4/18s", "rate_scope": "cluster", "max_running": ""},
            "task tests.hasty": {"isolation": "green", "soft_time_limit": "7s"},
            "host 127.*": {"max_running": 1},
        }
        (scene.folder / "project.py").write_text(load_program("host_limits/backlog"))
        environ = {"BROKER": scene.url, "BACKEND": scene.results_url}
        start_worker = partial(scene.worker, app="project:app", environ=environ, **sections)
        with start_worker():
            yield Site(scene, thirty, two, paced, any_host, mail, pausing, spent, start_worker)


@pytest.fixture
def tag() -> str:
    return uuid4().hex


def test_no_task_reaches_its_soft_limit_and_the_host_stays_busy(site: Site, tag: str) -> None:
    site.scene.send("webhook", tag, f"{site.thirty.url}/{tag}/slow/2", count=300)
    site.scene.send("other", "passing")
    site.wait_for(1, "passing", "end")
    passed = 300 - len(site.lines(tag, "start"))
    late = sum(line["is_late"] for line in site.wait_for(300, tag, "end"))
    use = site.use_of_thirty(tag)
    print(f"{late} late, {site.max_in_slots(tag)} in slots, {use:.3f} of the limit, {passed} were passed")
    assert site.max_in_slots(tag) <= 90, "a fourth round of calls would end after the soft limit"
    assert site.thirty.counts.peaks[tag] == 30
    assert passed > 100
    speed.at_most(late, 0, "tasks that reach their soft limit")  # the third round has only a second to spare
    speed.at_least(use, 0.9, "share of the host's limit that is used")


def test_tasks_that_prepare_their_call_never_fill_the_slots(site: Site, tag: str) -> None:
    site.scene.send("prepared", tag, f"{site.thirty.url}/{tag}/slow/2", 0.3, count=300)
    site.wait_for(300, tag, "end")
    use = site.use_of_thirty(tag)
    print(f"{site.max_in_slots(tag)} in slots, {use:.3f} of the limit")
    assert site.max_in_slots(tag) <= 75
    speed.at_least(use, 0.9, "share of the host's limit that is used")


def test_the_many_calls_of_a_task_count_as_one_that_gets_through(site: Site, tag: str) -> None:
    site.scene.send("several", tag, f"{site.two.url}/{tag}/slow/0.1", 0.2, 5, count=40)
    site.wait_for(40, tag, "end")
    print(f"{site.max_in_slots(tag)} in slots")
    assert site.max_in_slots(tag) < 20


def test_backlog_for_a_host_that_answers_fast_does_not_fill_the_slots(site: Site, tag: str) -> None:
    site.scene.send("webhook", tag, f"{site.two.url}/{tag}/slow/0.02", count=300)
    site.wait_for(300, tag, "end")
    starts = site.two.counts.starts[tag]
    print(f"{starts[-1] - starts[0]:.2f} s, {site.max_in_slots(tag)} in slots")
    assert site.max_in_slots(tag) < 100


def test_five_seconds_of_a_rate_wait_in_the_slots(site: Site, tag: str) -> None:
    site.scene.send("patient", tag, f"{site.paced.url}/{tag}/slow/0", count=70)
    site.wait_for(70, tag, "end")
    starts = site.paced.counts.starts[tag]
    print(f"{starts[-1] - starts[0]:.2f} s, {site.max_in_slots(tag)} in slots")
    assert 20 < site.max_in_slots(tag) < 40
    speed.at_most(starts[-1] - starts[0], 69 / 5 / 0.9, "seconds for 70 calls")


def test_tasks_in_children_are_held_too(site: Site, tag: str) -> None:
    """Two calls run, and a task starts only while at most two wait."""
    site.scene.send("other", tag, f"{site.two.url}/{tag}/slow/2", count=14)
    site.wait_for(14, tag, "end")
    # The end of a call lets the next task start, which can be before the task that made the call has ended.
    starts = [(line["at"], 1) for line in site.lines(tag, "start")]
    ends = [(at, -1) for at in site.two.counts.ends[tag]]
    unanswered = list(itertools.accumulate(change for _, change in sorted(starts + ends)))
    assert max(unanswered[10:]) <= 5


def test_other_names_pass_a_backlog_that_would_fill_the_children(site: Site, tag: str) -> None:
    """Five seconds of the rate are more calls than there are children, and the worker has no other slots."""
    sizes = {"concurrency": 6, "children": 6}
    with site.start_worker("prefork", arguments=("-Q", "prefork"), worker=sizes):
        site.scene.send("other", tag, f"{site.paced.url}/{tag}/slow/0", count=80, queue="prefork")
        site.wait_for(10, tag, "end")
        site.scene.send("passer", f"{tag}-passing", queue="prefork")
        site.wait_for(1, f"{tag}-passing", "end")
        assert len(site.lines(tag, "end")) < 50
        site.wait_for(80, tag, "end")
    starts = site.paced.counts.starts[tag]
    speed.at_most(starts[-1] - starts[0], 79 / 5 / 0.9, "seconds for 80 calls")


def test_backlog_waits_unstarted_while_its_host_has_asked_for_a_pause(site: Site, tag: str) -> None:
    site.scene.send("hasty", "refused", f"{site.pausing.url}/refused/busy/0?12")
    wait_until(lambda: site.pausing.counts.starts["refused"])
    site.scene.send("prepared", "after refusal", None, 0.5)
    site.wait_for(1, "after refusal", "end")
    site.scene.send("hasty", tag, f"{site.pausing.url}/{tag}/slow/0", count=20)
    assert not any(line["is_late"] for line in site.wait_for(20, tag, "end"))


def test_backlog_waits_unstarted_while_a_quota_is_used_up(site: Site, tag: str) -> None:
    site.scene.send("hasty", "spending", f"{site.spent.url}/spending/slow/0", count=5)
    assert sum(line["is_late"] for line in site.wait_for(5, "spending", "end")) == 1
    site.scene.send("hasty", tag, f"{site.spent.url}/{tag}/slow/0", count=2)
    assert not any(line["is_late"] for line in site.wait_for(2, tag, "end"))


def test_section_with_a_wildcard_holds_no_task(site: Site, tag: str) -> None:
    site.scene.send("patient", tag, f"{site.any.url}/{tag}/slow/0.2", count=40)
    site.wait_for(40, tag, "end")
    assert site.max_in_slots(tag) > 25


def test_parent_with_an_open_call_gets_its_held_subtask(site: Site, tag: str) -> None:
    site.scene.call("parent", tag, site.mail.host).get(timeout=40)
    site.wait_for(6, tag, "end")


def test_two_workers_divide_the_calls_that_may_wait(site: Site, tag: str) -> None:
    """Usually 30 calls run and 16 wait in each worker, which makes 62.

    The turns can also swing from one worker to the other. The first has then run dry, and may keep the 30 tasks that it
    has lately ended, beside the other's 30 and 16. That makes 76.
    """
    with site.start_worker("second"):
        site.scene.send("prepared", tag, f"{site.thirty.url}/{tag}/slow/2", count=300)
        site.wait_for(300, tag, "end")
    use = site.use_of_thirty(tag)
    later = max(site.in_slots(tag)[250:])
    print(f"{later} in slots, {site.max_in_slots(tag)} at most, {use:.3f} of the limit")
    assert later < 85, "with 30 waiting calls in each worker, there would be 92"
    speed.at_least(use, 0.9, "share of the host's limit that is used")


def test_parent_gets_a_subtask_that_another_worker_holds(site: Site, tag: str) -> None:
    with site.start_worker("helper", arguments=("-Q", "subtasks")):
        site.scene.call("parent", tag, site.mail.host, "subtasks", 2).get(timeout=40)
        site.wait_for(3, tag, "end")
