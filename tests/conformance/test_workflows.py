"""Chains, groups and chords: each case through both clients, on Celery's prefork worker and on ours."""

from __future__ import annotations

import json
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import celery
import pytest

import greenworker
from greenworker.celery_compat.app import CeleryApp
from greenworker.cli.main import run
from greenworker.cli.workflow_tree import WorkflowReader, draw
from greenworker.settings import load_settings
from greenworker.worker.beat.timetable import periodic_tasks
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.configurations import CONFIGURATIONS, Configuration
from tests.support.celery_compat.workflow_tasks import CASES, Raises, define, pair
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.worker import environment

APP = "tests.support.celery_compat.workflow_tasks:app"
TIMEOUT = 30.0
GREEN_IF_MIXED = ("flow.add", "flow.echo", "flow.become")


@dataclass
class Fleet:
    """Workers of one kind on their own broker, and the tasks as each client sends them."""

    scene: Scene
    clients: dict[str, Any]


def fleet_of(scene: Scene) -> Fleet:
    clients = {"ours": define(scene.client, greenworker)}
    if scene.results_url.startswith("redis"):
        clients["celery"] = define(scene.celery, celery)
        # Celery's results unsubscribe when they are collected, and keep retrying if Redis has been stopped by then.
        scene.celery.backend.result_consumer.cancel_for = lambda task_id: None
    return Fleet(scene, clients)


@pytest.fixture(scope="module")
def ours(open_module_scene: OpenScene) -> Fleet:
    scene = open_module_scene("redis", app=APP, results="redis")
    scene.start("ours")
    return fleet_of(scene)


@pytest.fixture(scope="module")
def prefork(open_module_scene: OpenScene) -> Iterator[Fleet]:
    scene = open_module_scene("redis", app=APP, results="redis")
    environ = {**scene.journal.environ, "BROKER": scene.url, "BACKEND": scene.results_url}
    with CeleryWorker(scene.folder, "tests.support.celery_compat.workflow_celery", environ, pool="prefork"):
        yield fleet_of(scene)


@pytest.fixture(scope="module")
def embedded(open_module_scene: OpenScene) -> Fleet:
    scene = open_module_scene("sqlite", app=APP, results=True)
    scene.start("embedded")
    return fleet_of(scene)


@pytest.fixture(scope="module")
def project(open_module_scene: OpenScene) -> Fleet:
    """Our worker, serving the Celery project."""
    scene = open_module_scene("redis", app="tests.support.celery_compat.workflow_celery:app", results="redis")
    scene.start("project", environ={"BROKER": scene.url, "BACKEND": scene.results_url})
    return fleet_of(scene)


def play(fleet: Fleet, client: str, case: str) -> None:
    check(fleet, client, case, *send(fleet, client, case))


def send(fleet: Fleet, client: str, case: str) -> tuple[Any, str]:
    """Return the result of a case, and the tag of its errback."""
    w, tag = fleet.clients[client], str(uuid.uuid4())
    return CASES[case][0](w, w.errback(tag)).delay(), tag


def check(fleet: Fleet, client: str, case: str, result: Any, tag: str) -> None:
    expected = CASES[case][1]
    if not isinstance(expected, Raises):
        assert result.get(timeout=TIMEOUT) == expected
        return
    with pytest.raises(Exception, match="no such order") as raised:
        result.get(timeout=TIMEOUT)
    # Celery's client also watches the parents of a result, and raises the first failure that it sees.
    assert raised.type.__name__ in {expected.name, *(["LookupError"] if client == "celery" else [])}
    wait_until(
        lambda: sum(line.get("alarm") == tag for line in fleet.scene.journal.lines()) == expected.alarms, TIMEOUT
    )


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(
    ("workers", "client"),
    [
        ("ours", "ours"),
        ("ours", "celery"),
        pytest.param("embedded", "ours", marks=pytest.mark.full),
        pytest.param("project", "ours", marks=pytest.mark.full),
        pytest.param("prefork", "ours", marks=pytest.mark.full),
        pytest.param("prefork", "celery", marks=pytest.mark.full),
    ],
)
def test_workflow_has_the_same_outcome_as_with_celery(
    request: pytest.FixtureRequest, workers: str, client: str, case: str
) -> None:
    play(request.getfixturevalue(workers), client, case)


@pytest.mark.environment("way")
@pytest.mark.quick_cases("fast path, green")
@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize("way", CONFIGURATIONS, ids=str)
def test_every_workflow_completes_in_a_celery_project(
    open_scene: OpenScene, subtests: pytest.Subtests, way: Configuration
) -> None:
    scene = open_scene("redis", app="tests.support.celery_compat.workflow_celery:app", results="redis")
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **way.environ(scene.folder)}
    fleet = fleet_of(scene)
    with scene.worker(environ=environ, arguments=way.arguments, **way.sections(GREEN_IF_MIXED)) as worker:
        sent = {case: send(fleet, "celery", case) for case in CASES}
        for case, (result, tag) in sent.items():
            with subtests.test(case):
                check(fleet, "celery", case, result, tag)
    alarms = Counter(line["alarm"] for line in scene.journal.lines())  # now also those that came late
    assert {case: alarms[tag] for case, (_, tag) in sent.items()} == {
        case: getattr(expected, "alarms", 0) for case, (_, expected) in CASES.items()
    }
    way.assert_taken(scene.folder, worker.pid, GREEN_IF_MIXED)


def family(result: Any) -> Any:
    """Return the values of a result and of its parents."""
    return [] if result is None else [*family(result.parent), result.get(timeout=TIMEOUT)]


@pytest.mark.parametrize("client", ["ours", "celery"])
def test_results_know_their_parents_and_children(ours: Fleet, client: str) -> None:
    w = ours.clients[client]
    result = (w.add(1, 2) | pair(w) | w.total() | w.add(1)).delay()
    assert family(result) == [3, [4, 5], 9, 10]
    header = result.parent.parent
    assert (header.completed_count(), header.ready(), header.failed(), header[1].get()) == (2, True, False, 5)
    assert result.parent.children == [result]
    (sent,) = header.parent.children
    assert (sent.id, list(sent)) == (header.id, list(header))


def test_each_client_restores_the_group_that_the_other_has_saved(ours: Fleet) -> None:
    for sender, reader in (("ours", "celery"), ("celery", "ours")):
        saved = pair(ours.clients[sender], 0).delay()
        saved.save()
        kind = greenworker.GroupResult if reader == "ours" else celery.result.GroupResult
        app = ours.clients[reader].tasks["add"].app
        assert kind.restore(saved.id, app=app).get(timeout=TIMEOUT) == [1, 2]
        saved.delete()
        assert greenworker.GroupResult.restore(saved.id, ours.scene.client) is None


def test_a_failed_step_that_keeps_no_result_fails_the_later_ones(ours: Fleet) -> None:
    w = ours.clients["ours"]
    with pytest.raises(LookupError):
        (w.fail().set(ignore_result=True) | w.add(1)).delay().get(timeout=TIMEOUT)


def test_a_frozen_workflow_has_the_ids_that_it_is_sent_with(ours: Fleet) -> None:
    w = ours.clients["ours"]
    flow = w.add(1, 2) | pair(w) | w.total()
    assert flow.delay().id != flow.delay().id
    frozen = flow.freeze("the-end")
    assert flow.delay().as_tuple() == frozen.as_tuple()
    assert (frozen.id, family(frozen)) == ("the-end", [3, [4, 5], 9])


@pytest.mark.full
def test_over_rpc_chains_and_groups_work_and_a_chord_is_refused(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", app=APP, results="rpc")
    scene.start("rpc")
    fleet = fleet_of(scene)
    for case in ("chain", "group", "chain ends in a group", "chunks", "replaced in a chain", "first step fails"):
        play(fleet, "ours", case)
    with pytest.raises(greenworker.errors.AppError, match="rpc:// sends each result to the caller only"):
        play(fleet, "ours", "chord")


# --- periodic workflows


@pytest.mark.parametrize("case", ["chain", "group in a chain", "chord"])
def test_a_periodic_workflow_has_the_id_of_its_due_time(ours: Fleet, case: str) -> None:
    app, (build, expected) = ours.scene.client, CASES[case]
    task = app.schedule(case, build(ours.clients["ours"], None), 60)
    assert periodic_tasks(app, datetime.now(UTC))[1] == []
    app.publisher.publish(task.messages(app, datetime(2026, 1, 30, tzinfo=UTC)))
    assert app.AsyncResult(f"{case}:2026-01-30T00:00:00Z").get(timeout=TIMEOUT) == expected


@pytest.mark.full
@pytest.mark.parametrize("kind", ["chain", "group", "chord"])
def test_a_celery_project_sends_a_periodic_workflow(project: Fleet, kind: str) -> None:
    sender, last = project.scene.new_celery(result_expires=None), str(uuid.uuid4())
    w = define(sender, celery)
    flow = {
        "chain": lambda: w.add(1, 0) | pair(w) | w.total().set(task_id=last),
        "group": lambda: w.group(each for each in (w.add(0, 0), w.add(1, 4).set(task_id=last))),
        "chord": lambda: w.chord(pair(w, 1), w.total().set(task_id=last)),
    }[kind]()
    sender.add_periodic_task(60, flow, name="flow")
    app, now = CeleryApp(sender, "flow"), datetime.now(UTC)
    app.use_settings(load_settings(environ={}))
    (task,), problems = periodic_tasks(app, now)
    project.scene.client.publisher.publish(task.messages(app, now))
    assert (project.scene.client.AsyncResult(last).get(timeout=TIMEOUT), problems) == (5, [])


# --- the command line


def command(scene: Scene, *arguments: str) -> subprocess.Popen[str]:
    line = [sys.executable, "-m", "greenworker", *arguments, "-C", str(scene.folder / "client.ini")]
    env = environment(scene.folder, {})
    return subprocess.Popen(line, cwd=scene.folder, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_task_draws_a_workflow(ours: Fleet, capsys: pytest.CaptureFixture[str]) -> None:
    w, gate = ours.clients["ours"], ours.scene.folder / "gate"
    parts = [*(w.add(n) for n in range(11)), w.hold(str(gate)).set(immutable=True)]
    result = (w.add(1, 2) | w.group(parts) | w.total()).delay()
    try:
        wait_until(lambda: result.parent.completed_count() == 11, TIMEOUT)
        run(["task", result.id, "-C", str(ours.scene.folder / "client.ini")])
        output, errors = capsys.readouterr()
    finally:
        gate.touch()
    lines = [line[13:] for line in output.splitlines()]
    assert "chain: 12 of 14 finished" in lines, output + errors
    drawn = lines[lines.index("chain: 12 of 14 finished") + 1 :]
    assert [*drawn[:4], *drawn[-2:]] == [
        f"├─ flow.add  {result.parent.parent.id}  SUCCESS",
        "└─ chord: 11 of 13 finished",
        "   ├─ group: 11 of 12 finished",
        f"   │  ├─ flow.hold  {result.parent[11].id}  PENDING",
        "   │  └─ and 2 more",
        f"   └─ flow.total  {result.id}  PENDING",
    ]


def test_without_an_outline_the_tree_has_what_the_results_record(ours: Fleet) -> None:
    w = ours.clients["celery"]
    result = (w.add(1, 2) | pair(w)).delay()
    result.get(timeout=TIMEOUT)
    assert list(draw(WorkflowReader(ours.scene.client).around(result[0].id))) == [
        f"{result.parent.id}  SUCCESS",
        "└─ group: 2 of 2 finished",
        f"   ├─ {result[0].id}  SUCCESS",
        f"   └─ {result[1].id}  SUCCESS",
    ]


@pytest.mark.full
def test_call_shows_the_progress_of_the_group_that_replaces_its_task(ours: Fleet) -> None:
    w, gate = ours.clients["ours"], ours.scene.folder / "call-gate"
    replacement = json.dumps(w.group(w.add(1, 1), w.hold(str(gate))))
    with command(ours.scene, "call", "flow.become", replacement, "--wait", "--timeout", "60s") as process:
        seen = any("1 of 3 finished" in line for line in process.stderr)
        gate.touch()
        assert (seen, process.stdout.read()) == (True, "[2, 0]\n")
