"""Routing messages between several projects that share one queue file."""

from __future__ import annotations

import select
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.app.project import Checkout
from greenworker.app.project import Project as RealProject
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.store import QueueStore
from greenworker.protocol.claims import BY_NAME, CLAIM_HEADER, NO_CODE, ProjectClaim
from tests.support.broker.queue_file import QUEUE, Consumer, envelope


class Project(RealProject):
    """A project with its own source file. ``tasks`` maps task names to their code."""

    def __init__(self, file: Path, tasks: Mapping[str, str], take_over: str | None = None) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        super().__init__(Checkout.of(str(file)), tasks, take_over)


class Machine:
    """Workers and clients of several projects that share one queue file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.path = folder / "broker.db"
        self._consumers: list[Consumer] = []
        self._publisher = SqlitePublisher(self.path)

    def project(self, name: str, *, take_over: str | None = None, **tasks: str) -> Project:
        return Project(self.folder / name, tasks, take_over)

    def worker(self, project: Project) -> Consumer:
        consumer = Consumer(self.path, options=SourceOptions(project=project))
        self._consumers.append(consumer)
        return consumer

    def send(
        self, task: str, project: Project | None = None, *, code: str | None = None, queue: str = "celery"
    ) -> None:
        """Send a task. ``project`` is the sender's project, if that defines the task."""
        headers = {"task": task, "id": task}
        if project is not None:
            headers[CLAIM_HEADER] = str(ProjectClaim(project.name, code or project.tasks[task]))
        self._publisher.publish([Outgoing(envelope(headers=headers), queue, queue=QueueSpec(queue))])

    def settle_down(self) -> None:
        """Pump all running workers until they have taken their messages."""
        for _ in range(4):
            for consumer in self._consumers:
                if not consumer.source.closed:
                    consumer.source.pump(0.01)

    def change(self, statement: str) -> None:
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute(statement)

    def close(self) -> None:
        for consumer in self._consumers:
            consumer.source.close()
        self._publisher.close()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    machine.close()


def taken(consumer: Consumer) -> list[str]:
    """Ack the deliveries received since the last call and return their task names."""
    got, consumer.got[:] = consumer.got[:], []
    for delivery in got:
        assert delivery.queue == "celery"
        assert not delivery.redelivered
        delivery.ack()
    return [delivery.envelope.headers["task"] for delivery in got]


def look_again(consumer: Consumer) -> None:
    """Make the periodic project check due, as if half a minute had passed."""
    assert consumer.source._projects is not None
    consumer.source._projects._next_at = 0.0


def test_task_sent_by_name_goes_to_project_that_defines_it(machine: Machine) -> None:
    one, two = machine.worker(machine.project("one", a="1")), machine.worker(machine.project("two", b="2"))
    for _ in range(10):
        machine.send("a")
        machine.send("b")
    machine.settle_down()
    assert taken(one) == ["a"] * 10
    assert taken(two) == ["b"] * 10


def test_unknown_task_stays_with_worker_that_took_it(machine: Machine) -> None:
    one, two = machine.worker(machine.project("one", a="1")), machine.worker(machine.project("two", b="2"))
    machine.send("c")
    machine.settle_down()
    assert taken(one) + taken(two) == ["c"]


@pytest.mark.parametrize("first", [0, 1])
def test_same_task_name_is_routed_to_senders_project(machine: Machine, first: int) -> None:
    projects = machine.project("one", add="1"), machine.project("two", add="2")
    early = machine.worker(projects[first])
    machine.send("add", projects[1 - first])
    machine.settle_down()
    assert taken(early) == []  # the other project has not started yet

    late = machine.worker(projects[1 - first])
    machine.send("add", projects[first])
    machine.settle_down()
    assert (taken(early), taken(late)) == (["add"], ["add"])


def test_task_waits_for_its_stopped_worker_even_if_another_has_same_code(machine: Machine) -> None:
    one, two = machine.project("one", add="1"), machine.project("two", add="1")
    running, down = machine.worker(one), machine.worker(two)
    down.source.close()
    machine.send("add", two)
    machine.settle_down()
    assert taken(running) == []
    back = machine.worker(two)
    machine.settle_down()
    assert taken(back) == ["add"]


def long_after(machine: Machine, worker: Consumer) -> None:
    machine.settle_down()
    machine.change("UPDATE projects SET awaited_until = 1")
    look_again(worker)
    machine.settle_down()


@pytest.mark.parametrize("folder", ["", "deployments/", "builds/", "venvs/site-packages/"])
def test_worker_never_runs_the_tasks_of_another_checkout(machine: Machine, folder: str) -> None:
    worker = machine.worker(machine.project(f"{folder}production/app.py", add="1"))
    staging = machine.project(f"{folder}staging/app.py", add="1")
    machine.send("add", staging)
    long_after(machine, worker)
    Path(staging.name).unlink()
    machine.send("add", staging)
    long_after(machine, worker)
    assert taken(worker) == []
    own = machine.worker(machine.project(f"{folder}staging/app.py", add="1"))
    machine.settle_down()
    assert taken(own) == ["add", "add"]


def test_task_that_a_client_only_declares_reaches_the_project_that_has_it(machine: Machine) -> None:
    worker = machine.worker(machine.project("one", add="1"))
    machine.send("add", machine.project("client"), code=NO_CODE)
    machine.send("add", machine.project("client"), code=BY_NAME)
    machine.settle_down()
    assert taken(worker) == ["add", "add"]


def test_task_sent_by_name_stays_with_the_senders_checkout(machine: Machine) -> None:
    worker, staging = machine.worker(machine.project("production", add="1")), machine.project("staging", add="1")
    machine.worker(staging).source.close()
    machine.send("add", staging, code=BY_NAME)
    long_after(machine, worker)
    assert taken(worker) == []


def test_declared_task_is_taken_from_among_those_that_must_wait(machine: Machine) -> None:
    machine.worker(machine.project("one", a="1"))
    web = machine.project("web", own="1")
    machine.send("own", web)
    machine.send("b", web, code=NO_CODE)
    machine.settle_down()
    worker = machine.worker(machine.project("worker", b="2", own="1"))
    long_after(machine, worker)
    assert taken(worker) == ["b"]


def test_moved_project_is_told_how_to_take_over(machine: Machine, caplog: pytest.LogCaptureFixture) -> None:
    old = machine.project("old/app.py", add="1")
    machine.worker(old).source.close()
    machine.send("add", old)
    Path(old.name).unlink()
    for _ in range(2):  # the second worker finds the task aside already
        caplog.clear()
        worker = machine.worker(machine.project("new/app.py", add="1"))
        machine.settle_down()
        worker.source.close()
        assert taken(worker) == []
        assert [each.levelname for each in caplog.records if f"take-over {old.name}" in each.message] == ["WARNING"]
    worker = machine.worker(machine.project("new/app.py", add="1", take_over=old.name))
    machine.settle_down()
    assert taken(worker) == ["add"]


def test_deploy_through_a_link_keeps_its_tasks(machine: Machine) -> None:
    link = machine.folder / "current"
    link.symlink_to("blue")
    blue = machine.project("blue/app.py", add="1")
    machine.worker(blue).source.close()
    machine.send("add", blue)
    machine.send("add", machine.project("green/app.py", add="2"))  # a migration, before the switch
    machine.send("add", machine.project("staging/app.py", add="2"))
    link.unlink()
    link.symlink_to("green")
    worker = machine.worker(machine.project("green/app.py", add="2"))
    machine.settle_down()
    assert taken(worker) == ["add", "add"]


def test_task_of_project_without_workers_waits_for_first_worker(machine: Machine) -> None:
    worker, other = machine.worker(machine.project("one", a="1")), machine.project("two", b="2")
    machine.send("b", other)
    machine.settle_down()
    machine.change("UPDATE projects SET awaited_until = 1 WHERE has_workers = 0")  # however long it takes
    look_again(worker)
    machine.settle_down()
    assert taken(worker) == []
    first = machine.worker(other)
    machine.settle_down()
    assert taken(first) == ["b"]


def test_releases_count_as_one_project(machine: Machine) -> None:
    machine.worker(machine.project("one", b="1"))
    releases = machine.project("shop", a="1"), machine.project("shop", a="2")
    for release in releases:
        release.name = f"{machine.folder}/shop-*/app.py"
    machine.worker(releases[0]).source.close()
    machine.send("a", releases[0])
    machine.settle_down()
    worker = machine.worker(releases[1])
    machine.settle_down()
    assert taken(worker) == ["a"]


def test_task_sent_by_name_to_a_deleted_project_is_released(machine: Machine) -> None:
    worker, other = machine.worker(machine.project("one", a="1")), machine.project("two", b="2")
    machine.worker(other).source.close()
    machine.send("b")
    machine.settle_down()
    Path(other.name).unlink()
    look_again(worker)
    machine.settle_down()
    assert taken(worker) == ["b"]


def test_message_does_not_bounce_between_projects_with_stale_task_lists(machine: Machine) -> None:
    one, two = machine.worker(machine.project("one", a="1")), machine.worker(machine.project("two", b="2"))
    machine.change("INSERT INTO project_tasks SELECT 'old', name FROM projects")
    machine.send("old")
    machine.settle_down()
    assert taken(one) + taken(two) == ["old"]


def test_setting_message_aside_wakes_other_workers(machine: Machine) -> None:
    one, two = machine.project("one", a="1"), machine.project("two", b="2")
    taker, owner = machine.worker(one), machine.worker(two)
    machine.settle_down()
    machine.send("b")
    bell = owner.source._maintenance.wakeup
    bell.clear()  # discard the sender's notification
    taker.source.pump(0.01)
    assert select.select([bell.fileno()], [], [], 5.0)[0]
    owner.source.pump(0.01)
    assert taken(owner) == ["b"]


def test_messages_set_aside_are_counted_and_purged(machine: Machine) -> None:
    machine.worker(machine.project("one", a="1"))
    other = machine.project("two", b="2")
    for queue in ("celery", "celery2"):
        machine.send("b", other, queue=queue)
    machine.settle_down()
    with closing(QueueStore(machine.path)) as store:
        assert [store.size("celery"), store.size("celery2")] == [1, 1]
        assert store.purge("celery") == 1
        assert [store.size("celery"), store.size("celery2")] == [0, 1]


def test_requeued_message_stays_with_its_project(machine: Machine) -> None:
    other = machine.worker(machine.project("one", a="1"))
    project = machine.project("two", b="2")
    machine.send("b", project)
    machine.settle_down()
    first = machine.worker(project)
    machine.settle_down()
    assert len(first.got) == 1
    first.source.close()  # as in a shutdown
    second = machine.worker(project)
    machine.settle_down()
    assert [delivery.redelivered for delivery in second.got] == [True]
    assert taken(other) == []


def test_worker_with_explicit_broker_takes_messages_of_any_project(machine: Machine) -> None:
    machine.worker(machine.project("one", a="1")).source.close()
    for count in (1, 150):
        other = machine.worker(machine.project("one", a="1"))
        for _ in range(count):
            machine.send("b", machine.project("two", b="2"))
        machine.settle_down()
        other.source.close()
        named = Consumer(machine.path, prefetch=1_000)
        named.pump_until(lambda named=named, count=count: len(named.got) == count)
        taken(named)
        named.source.close()


def test_claim_header_is_ignored_without_project_sharing(tmp_path: Path) -> None:
    consumer = Consumer(tmp_path / "broker.db")
    SqlitePublisher(tmp_path / "broker.db").publish(
        [Outgoing(envelope(headers={"task": "x", CLAIM_HEADER: f"1 {tmp_path}"}), "celery", queue=QUEUE)]
    )
    assert len(consumer.take(1)) == 1
    consumer.source.close()
