"""Revoking the result of a workflow stops all its steps, and leaves it REVOKED."""

from __future__ import annotations

from uuid import uuid4

import pytest

from greenworker import chain, chord, group
from greenworker.errors import TaskRevokedError
from tests.support.polling import wait_until

pytestmark = pytest.mark.full

SLOTS = 4


class Job:
    """Builds signatures whose runs are noted under one tag."""

    def __init__(self, scene):
        self.scene = scene
        self.tag = uuid4().hex

    def step(self, task, *args):
        return self.scene.client.signature(f"tests.{task}", (self.tag, *args), immutable=True)

    def parts(self, count, seconds=60):
        return [self.step("part", seconds) for _ in range(count)]

    def with_errback(self, signature):
        return signature.on_error(self.scene.client.signature("tests.errback", kwargs={"tag": self.tag}))

    def lines(self, event):
        return [line for line in self.scene.journal.lines() if (line["tag"], line["event"]) == (self.tag, event)]

    def wait_for(self, count, event="start"):
        wait_until(lambda: len(self.lines(event)) >= count, 30.0, f"{count} of {event}")

    def assert_revoked(self, *ids):
        """Check the states once nothing of the job is left, because the end of a chord stores its own."""

        def is_idle():
            nodes = self.scene.client.control.inspect(limit=1, timeout=20)
            held = [*nodes.reserved().values(), *nodes.active().values()]
            return not self.scene.waiting() and not any(held)

        wait_until(is_idle, 30.0, "an idle worker")
        Job(self.scene).step("part", 0).delay().get(30)
        for each in ids:
            with pytest.raises(TaskRevokedError):
                self.scene.client.AsyncResult(each).get(30)


@pytest.fixture(scope="module", params=["redis, green", "sqlite, process", "postgresql, green"])
def scene(request, open_module_scene):
    broker, isolation = request.param.split(", ")
    scene = open_module_scene(broker, app="tests.support.task_modules.job_tasks:app", results=True)
    scene.start("worker", worker={"concurrency": SLOTS, "children": SLOTS}, task={"isolation": isolation})
    return scene


@pytest.fixture
def job(scene):
    return Job(scene)


def test_a_chord_stops_and_calls_no_errback(job):
    result = chord(job.parts(30), job.with_errback(job.step("part"))).delay()
    job.wait_for(SLOTS)
    result.revoke(terminate=True)
    job.assert_revoked(result.id)
    assert (len(job.lines("start")), job.lines("end"), job.lines("errback")) == (SLOTS, [], [])


def test_without_terminate_the_running_parts_finish(job):
    result = chord(job.parts(30, 2), job.step("part")).delay()
    job.wait_for(SLOTS)
    result.revoke(wait=True)
    job.assert_revoked(result.id)
    assert len(job.lines("start")) == len(job.lines("end")) < 30


@pytest.mark.parametrize("depth", [1, 2])
def test_a_task_that_has_replaced_itself_stops_by_its_id_alone(job, depth):
    task_id = job.step("fan_out", 6, depth).delay().id
    job.wait_for(SLOTS)
    job.scene.workers[0].wait_for_line(rf"{task_id}\] has replaced itself")
    job.scene.client.control.terminate(task_id)
    job.assert_revoked(task_id)
    assert (len(job.lines("start")), job.lines("end")) == (SLOTS, [])


def test_every_later_step_of_a_chain_is_revoked(job):
    result = chain(job.step("part", 2), *job.parts(3)).delay()
    job.wait_for(1)
    result.revoke(wait=True)
    job.assert_revoked(result.id, result.parent.id, result.parent.parent.id)
    assert len(job.lines("start")) == 1


def test_a_group_stops_the_steps_before_it(job):
    result = (job.step("part") | group(job.parts(3))).delay()
    job.wait_for(1)
    result.revoke(terminate=True)
    job.assert_revoked(*(each.id for each in result))
    assert (len(job.lines("start")), job.lines("end")) == (1, [])


def test_revoking_one_part_still_fails_its_chord(job):
    result = chord([job.step("part"), job.step("part", 0)], job.with_errback(job.step("part"))).delay()
    job.wait_for(2)
    result.parent[0].revoke(terminate=True)
    assert type(result.get(30, propagate=False)).__name__ == "ChordError"
    assert len(job.lines("errback")) == 1


@pytest.mark.parametrize("depth", [0, 30])
def test_descendants_stop_only_when_asked_for(job, depth):
    result = job.step("sends", depth).delay()
    job.wait_for(3)
    job.wait_for(1, "sent")
    result.revoke(terminate=True, wait=True)
    assert len(job.scene.client.control.inspect(limit=1, timeout=20).active().popitem()[1]) == 3
    result.revoke(terminate=True, descendants=True)
    job.assert_revoked(*job.lines("sent")[0]["ids"])
    assert (len(job.lines("start")), job.lines("end"), job.lines("errback")) == (3, [], [])


def test_the_descendants_of_a_part_stop_with_the_job_and_no_others(job):
    result = chord([job.step("sends", 3)], job.step("part", 0)).delay()
    job.wait_for(1, "sent")
    job.wait_for(4)
    result.revoke(terminate=True, descendants=True)
    job.assert_revoked(*job.lines("sent")[0]["ids"])
    other = Job(job.scene)
    other_result = other.step("sends", 3).delay()
    other.wait_for(3)
    other_result.revoke(terminate=True, descendants=True)
    other.assert_revoked()


def test_progress_counts_the_steps_of_a_job(job):
    header = [job.step("part", 0) | job.step("part", 0), job.step("part", 0), job.step("part")]
    result = chain(job.step("part", 0), chord(header, job.step("part", 0)), job.step("part", 0)).delay()
    by_id = job.scene.client.AsyncResult(result.id)
    wait_until(lambda: by_id.progress() == (3, 6), 30.0, "the first step, and two members")
    by_id.revoke(terminate=True)
    job.assert_revoked(result.id)
    assert by_id.progress() == (6, 6)
    assert job.scene.client.AsyncResult("unknown").progress() == (0, 1)


def test_a_task_sees_only_its_own_headers(job):
    first = job.scene.client.signature("tests.headers").set(headers={"tenant": "a"})
    result = (first | job.step("part", 0)).delay()
    assert result.parent.get(30) == {"tenant": "a"}


def test_a_worker_that_starts_later_skips_the_job(job):
    parts = [each.set(queue="later") for each in job.parts(10)]
    result = chord(parts, job.step("part")).delay()
    result.revoke()
    with job.scene.worker("later", arguments=("-Q", "later")):
        wait_until(lambda: all(each.state == "REVOKED" for each in result.parent), 30.0, "the parts' states")
    job.assert_revoked(result.id)
    assert job.lines("start") == []
