"""Routing messages between several projects that share one queue file."""

from __future__ import annotations

import select
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.store import QueueStore
from greenworker.protocol.claims import CLAIM_HEADER, NO_CODE, ProjectClaim
from tests.support.broker.queue_file import QUEUE, Consumer, envelope


class Project:
    """A project with its own source file. ``tasks`` maps task names to their code."""

    def __init__(self, file: Path, tasks: Mapping[str, str], is_installed: bool = False) -> None:
        file.touch()
        self.name = str(file)
        self.tasks = tasks
        self.is_installed = is_installed

    def code_of(self, task: str) -> str:
        return self.tasks[task]


class Machine:
    """Workers and clients of several projects that share one queue file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.path = folder / "broker.db"
        self._consumers: list[Consumer] = []
        self._publisher = SqlitePublisher(self.path)

    def project(self, name: str, *, is_installed: bool = False, **tasks: str) -> Project:
        return Project(self.folder / name, tasks, is_installed)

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


def test_task_from_copy_of_project_reaches_original_worker(machine: Machine) -> None:
    project, copy = machine.project("one", add="1"), machine.project("copy", add="1")
    worker = machine.worker(project)
    machine.send("add", copy)
    machine.send("add", copy, code=NO_CODE)  # it only declares the task
    machine.settle_down()
    assert taken(worker) == ["add", "add"]


def test_task_of_other_release_runs_after_waiting_for_its_worker(machine: Machine) -> None:
    worker, release = machine.worker(machine.project("one", add="1")), machine.project("next", add="2")
    machine.send("add", release)
    machine.settle_down()
    assert taken(worker) == []
    machine.change("UPDATE projects SET awaited_until = 1 WHERE has_workers = 0")
    look_again(worker)
    machine.send("add", release)  # later messages do not wait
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


def test_waiting_task_is_taken_by_same_project_at_another_path(machine: Machine) -> None:
    machine.worker(machine.project("one", a="1"))
    machine.send("b", machine.project("web", b="2"))
    machine.settle_down()
    worker = machine.worker(machine.project("worker", b="2"))
    machine.settle_down()
    assert taken(worker) == ["b"]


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


def test_task_of_deleted_project_is_released_to_other_workers(machine: Machine) -> None:
    worker, other = machine.worker(machine.project("one", a="1")), machine.project("two", b="2")
    machine.send("b", other)
    machine.settle_down()
    Path(other.name).unlink()
    look_again(worker)
    machine.settle_down()
    assert taken(worker) == ["b"]


def test_installed_project_runs_every_task_it_defines(machine: Machine) -> None:
    checkout = machine.project("checkout", add="1")
    machine.worker(checkout).source.close()
    installed = machine.worker(machine.project("installed", add="2", is_installed=True))
    machine.send("add", checkout)
    machine.settle_down()
    assert taken(installed) == ["add"]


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
