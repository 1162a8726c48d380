"""A chord always ends by calling its body or its errbacks. Celery's client sends the chords, to both kinds of app.

Most tests run once for each way in which a worker can execute a task.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis
from celery import chain, chord, group, uuid

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.configurations import CONFIGURATIONS, MIXED, Configuration
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, counted

pytestmark = pytest.mark.quick_cases("app, green", "fast path, mixed")

APP = "tests.support.task_modules.chord_tasks:app"
KINDS = ("app", "project")
KEY = "celery-taskset-meta-"
GREEN_IF_MIXED = ("echo", "flaky", "varies", "held", "where")


class Chords:
    """Sends workflows with Celery's client, and reads their results without its result consumer."""

    way: Configuration | str  # set by ``shared``

    def __init__(self, scene: Scene, kind: str = "project", **environ: str) -> None:
        self.scene = scene
        self.celery = scene.new_celery(task_queues=None)
        self.celery.backend.result_consumer.consume_from = lambda task_id: None
        project = {"BROKER": scene.url, "BACKEND": scene.results_url} if kind == "project" else {}
        self.environ = {**project, **environ}

    def start(self, name: str = "worker", **sections: Any) -> Any:
        return self.scene.start(name, environ=self.environ, **sections)[0]

    def __call__(self, task: str, *args: Any, **options: Any) -> Any:
        return self.celery.signature(task, args, **options)

    def send(self, *header: Any) -> str:
        """Send a chord whose body has an errback. Return the body's id."""
        return str(chord(list(header), self("body").on_error(self("errback")), app=self.celery).delay().id)

    def assert_fails(self, body: str, reason: str) -> None:
        error = self.scene.outcome(body)
        assert type(error).__name__ == "ChordError"
        assert reason in str(error)
        assert [(note["event"], note["error"]) for note in self.scene.notes(body)] == [("errback", "ChordError")]


@pytest.fixture(scope="module", params=["app, green", "app, process", *CONFIGURATIONS], ids=str)
def shared(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Chords]:
    scene, way = open_module_scene("redis", app=APP, results="redis"), request.param
    if isinstance(way, Configuration):
        chords = Chords(scene, "project", **way.environ(scene.folder))
        arguments = [*way.arguments, "-c", "4"]  # two are for slow errbacks
        worker = chords.start(arguments=arguments, **way.sections(GREEN_IF_MIXED))
    else:
        chords = Chords(scene, "app")
        worker = chords.start(arguments=["--isolation", way.removeprefix("app, ")])
    chords.way = way
    yield chords
    worker.kill()
    if isinstance(way, Configuration) and (scene.folder / "runs").exists():  # a test of an unknown task runs none
        way.assert_taken(scene.folder, worker.pid, GREEN_IF_MIXED)


Header = Callable[[Chords], list[Any]]
SUCCEEDING: dict[str, tuple[Header, Any]] = {
    "in order": (lambda c: [c("echo", n) for n in range(30)], list(range(30))),
    "one part": (lambda c: [c("echo", 1)], [1]),
    "retried": (lambda c: [c("flaky", 1), c("echo", 2)], [1, 2]),
    "no results": (lambda c: [c("echo", 1, ignore_result=True), c("echo", 2)], [1, 2]),
    "chains": (lambda c: [c("echo", 1) | c("echo"), c("echo", 2) | c("echo")], [1, 2]),
    "a chord": (lambda c: [chord([c("echo", 1), c("echo", 2)], c("echo")), c("echo", 3)], [[1, 2], 3]),
}
FAILING: dict[str, tuple[Header, str]] = {
    "raises": (lambda c: [c("fails")], "ValueError('wrong')"),
    "expired": (lambda c: [c("echo", 1, expires=0.001, countdown=0.05)], "TaskRevokedError"),
    "timed out": (lambda c: [c("held", time_limit=0.1)], "TimeLimitExceeded"),
    "unserializable": (lambda c: [c("unserializable")], "serializ"),
    "start of a chain raises": (lambda c: [c("fails") | c("echo")], "ValueError"),
    "start of a chain expired": (lambda c: [c("echo", 1, expires=0.001, countdown=0.05) | c("echo")], "TaskRevoked"),
    "a chord fails": (lambda c: [chord([c("fails"), c("echo", 2)], c("echo"))], "ChordError"),
}


@pytest.mark.parametrize("name", SUCCEEDING)
def test_body_receives_header_results(shared: Chords, name: str) -> None:
    header, expected = SUCCEEDING[name]
    body = shared.send(*header(shared))
    assert shared.scene.outcome(body) == expected
    (note,) = shared.scene.notes(body)
    assert note["parent"]


@pytest.mark.parametrize("name", FAILING)
def test_failed_part_calls_errback(shared: Chords, name: str) -> None:
    header, reason = FAILING[name]
    shared.assert_fails(shared.send(shared("echo", 0), *header(shared)), reason)


def test_slow_errbacks_delay_no_other_task(shared: Chords) -> None:
    scene = shared.scene
    errback = shared("slow_errback", kwargs={"path": str(scene.folder / "errback ends")})
    ids = [
        shared("fails").on_error(errback).delay().id,
        chord([shared("fails")], shared("echo").on_error(errback), app=shared.celery).delay().id,
    ]
    try:
        wait_until(lambda: all(any(note["event"] == "errback" for note in scene.notes(each)) for each in ids))
        assert scene.outcome(shared.send(shared("echo", 1), shared("echo", 2))) == [1, 2]
    finally:
        (scene.folder / "errback ends").touch()


def test_parts_are_counted_both_green_and_in_children(shared: Chords) -> None:
    parts = [shared("where" if n % 2 else "where_else", n) for n in range(100)]
    results = shared.scene.outcome(shared.send(*parts))
    assert [value for value, _ in results] == list(range(100))
    places = {"green" if pid == shared.scene.workers[0].pid else "process" for _, pid in results}
    isolation = str(shared.way).rpartition(", ")[2]
    assert places == ({"green", "process"} if isolation == MIXED else {isolation})


NESTED: dict[str, Callable[[Chords, Any], Any]] = {
    "in a chord": lambda c, inner: chord([inner, c("echo", 3)], c("body"), app=c.celery),
    "in a group of a chain": lambda c, inner: group(inner, c("echo", 3)) | c("body"),
    "in a chord whose body is a group": lambda c, inner: chord([inner, c("echo", 3)], group([c("body")]), app=c.celery),
    "two deep": lambda c, inner: chord([chord([inner, c("echo", 3)], c("echo")), c("echo", 4)], c("body")),
}


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize("name", NESTED)
def test_an_inner_chord_that_fails_calls_each_errback_once(shared: Chords, name: str) -> None:
    """Celery links the outer chord's errback to the inner chord too."""
    scene, own, outer = shared.scene, uuid(), uuid()
    inner = chord([shared("fails"), shared("echo", 2)], shared("echo").on_error(shared("errback", kwargs={"tag": own})))
    body = NESTED[name](shared, inner).on_error(shared("errback", kwargs={"tag": outer})).delay()
    (last,) = getattr(body, "results", [body])
    assert type(scene.outcome(last.id)).__name__ == "ChordError"  # stored after all errbacks have been called
    assert [line["tag"] for line in scene.journal.lines() if line.get("tag") in {own, outer}] == [own, outer]


def test_nested_group_yields_nested_results(shared: Chords) -> None:
    nested = shared("echo", 1) | group(shared("echo"), shared("echo"))
    assert shared.scene.outcome(shared.send(nested, shared("echo", 2))) == [[1, 1], 2]


def test_a_terminated_task_fails_its_chain_and_its_chord(shared: Chords) -> None:
    held, scene = uuid(), shared.scene
    body = shared.send(shared("held", task_id=held).on_error(shared("errback")) | shared("echo"), shared("echo", 2))
    scene.wait_notes(1, held)
    shared.celery.control.revoke(held, terminate=True)
    shared.assert_fails(body, "terminated")
    if isinstance(shared.way, Configuration):
        assert len(scene.notes(held)) == 1, "Celery calls no errback"
    else:
        assert scene.wait_notes(2, held)[1]["error"] == "TaskRevokedError"


def test_an_unknown_task_fails_its_workflow_except_in_a_celery_project(shared: Chords) -> None:
    last = chain(shared("unknown"), shared("echo")).on_error(shared("errback")).delay()
    assert type(shared.scene.outcome(last.parent.id)).__name__ == "NotRegistered"
    if isinstance(shared.way, Configuration):
        assert (last.state, shared.scene.notes(last.parent.id)) == ("PENDING", [])
        return
    assert type(shared.scene.outcome(last.id)).__name__ == "NotRegistered"
    assert shared.scene.wait_notes(1, last.parent.id)[0]["error"] == "NotRegistered"
    for part in shared("unknown"), shared("unknown") | shared("echo"):
        shared.assert_fails(shared.send(shared("echo", 0), part), "'unknown'")


def test_a_part_that_runs_twice_counts_once(shared: Chords) -> None:
    scene, header, body, first = shared.scene, uuid(), uuid(), uuid()
    groups = scene.client.results.groups
    assert groups is not None
    groups.set_chord_size(header, 2)

    def run(task_id: str, index: int, retries: int = 0) -> None:
        after = uuid()  # links are sent after the part is counted, or just before
        part = {"group_id": header, "group_index": index, "chord": shared("body", task_id=body), "retries": retries}
        shared("varies", index).apply_async(task_id=task_id, link=shared("echo", task_id=after), **part)
        scene.outcome(after)

    run(first, 0)
    run(first, 0, 1)  # another attempt, or the worker might merge it with the first
    run(uuid(), 1)
    assert [value for value, _ in scene.outcome(body)] == [0, 1]
    run(first, 0, 2)
    with closing(redis.Redis.from_url(scene.results_url)) as server:
        wait_until(lambda: server.keys(f"{KEY}{header}*") == [f"{KEY}{header}.c".encode()], 20.0)
    assert scene.events(body) == ["body"]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["app", "project"])
def test_chord_outlives_result_expiry_and_fails_if_its_size_is_lost(
    open_scene: OpenScene, kind: str, tmp_path: Path
) -> None:
    chords = Chords(open_scene("redis", app=APP, results="redis"), kind, EXPIRES="1")
    chords.start(results={"expires": "1s"})
    scene, slow, lost = chords.scene, uuid(), uuid()
    held = chords("held", str(tmp_path / "go"))
    for header in (slow, lost):
        chords.celery.backend.set_chord_size(header, 2)
    with closing(redis.Redis.from_url(scene.results_url)) as server:
        server.delete(f"{KEY}{lost}.s")
        body = chords("body", task_id=slow).on_error(chords("errback"))
        held.apply_async(group_id=slow, group_index=1, chord=body)
        chords("echo", 1).apply_async(group_id=slow, group_index=0, chord=body)
        wait_until(lambda: server.ttl(f"{KEY}{slow}.j") > 86_400, 20.0)
        chords("echo", 1).apply_async(group_id=lost, group_index=0, chord=body.clone().set(task_id=lost))
        assert scene.wait_notes(1, lost)[0]["error"] == "ChordError"  # takes longer than the result expiry
        (tmp_path / "go").touch()
        assert scene.wait_notes(1, slow)[0]["event"] == "body"
    scene.workers[0].wait_for_line("does not know the size of chord")


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
def test_a_mixed_fleet_finishes_chords(open_scene: OpenScene, kind: str) -> None:
    chords = Chords(open_scene("redis", app=APP, results="redis"), kind)
    scene = chords.scene
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **scene.journal.environ}
    chords.start()
    with CeleryWorker(scene.folder, APP, environ, ["-Q", "theirs"], pool="prefork"):
        for queues in (("theirs", "celery"), ("celery", "theirs")):
            parts = [chords("echo", n, queue=queue, countdown=n) for n, queue in enumerate(queues)]
            assert scene.outcome(chords.send(*parts)) == [0, 1]
            chords.assert_fails(chords.send(chords("fails", queue=queues[0]), parts[1]), "ValueError('wrong')")
    assert not counted(scene.ids("body"))


@pytest.mark.full
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", KINDS)
def test_every_chord_completes_although_workers_are_killed(open_scene: OpenScene, kind: str) -> None:
    chords = Chords(open_scene("redis", app=APP, results="redis", broker={"lease_timeout": "3s"}), kind)
    scene, kills = chords.scene, 5
    bodies = [chords.send(*(chords("varies", n, 0.05) for n in range(50))) for _ in range(200)]
    settings = {"worker": {"concurrency": 100}, "task": {"max_crashes": kills + 1}}
    for number in range(1, kills + 1):
        worker = chords.start(**settings)
        wait_until(lambda: len(scene.ids("body")) >= 25 * number, 120.0)  # noqa: B023
        time.sleep(0.007 * number)  # varies the time of the kill
        worker.kill()
    chords.start(**settings)
    wait_until(lambda: set(scene.ids("body")) == set(bodies), 120.0)
    for body in bodies:
        assert [value for value, _ in scene.outcome(body)] == list(range(50))
    assert not scene.ids("errback")
