"""The names that workers choose for themselves, as far as one state folder decides it."""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from greenworker.consumer.control import NameTakenError
from greenworker.settings import load_settings
from greenworker.worker.process import node_name as own_name
from greenworker.worker.process.node_name import NodeName

HOST = socket.gethostname()
PLAIN, SECOND, THIRD = (f"greenworker{number}@{HOST}" for number in ("", "-2", "-3"))


class Workers:
    """Each has a lock of its own, as if they were processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environ = {"STATE_DIRECTORY": str(folder)}

    def start(self, **environ: str) -> NodeName:
        environ = {**self.environ, **environ}
        return NodeName.choose(load_settings(environ=environ), environ)

    def refuse(self, worker: NodeName, *nodes: str, **environ: str) -> NodeName:
        """The broker has found ``nodes``, of which one has the worker's name."""
        return worker.after_conflict(NameTakenError("taken", nodes), {**self.environ, **environ})

    def write_state(self, name: str) -> None:
        self.folder.mkdir(exist_ok=True)
        (self.folder / f"{name}.state.db").write_text(f"of {name}")

    def states(self) -> dict[str, str]:
        return {path.name.removesuffix(".state.db"): path.read_text() for path in self.folder.glob("*.state.db")}


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Workers]:
    yield Workers(tmp_path / "state")
    for descriptor in Path("/proc/self/fd").iterdir():
        if os.path.realpath(descriptor).startswith(str(tmp_path)):
            os.close(int(descriptor.name))


def end(worker: NodeName) -> None:
    assert worker._lock is not None
    os.close(worker._lock)


def test_each_has_the_first_free_name(workers: Workers) -> None:
    first, second, third = (workers.start() for _ in range(3))
    assert [first.name, second.name, third.name] == [PLAIN, SECOND, THIRD]
    end(second)
    assert workers.start().name == SECOND


def test_a_name_with_state_comes_first(workers: Workers) -> None:
    workers.write_state(THIRD)
    assert [workers.start().name for _ in range(2)] == [THIRD, PLAIN]


def test_whoever_is_refused_takes_its_state_along(workers: Workers) -> None:
    workers.write_state(PLAIN)
    moved = workers.refuse(workers.start(), PLAIN, SECOND)
    assert moved.name == THIRD
    assert workers.states() == {THIRD: f"of {PLAIN}"}


def test_state_of_another_worker_of_the_folder_stays(workers: Workers) -> None:
    first, second = workers.start(), workers.start()
    workers.write_state(first.name)
    workers.write_state(second.name)
    assert workers.refuse(second, SECOND).name == THIRD
    assert workers.states() == {PLAIN: f"of {PLAIN}", THIRD: f"of {SECOND}"}


@pytest.mark.parametrize("earlier", [PLAIN, SECOND])
def test_an_instance_keeps_the_name_and_state_that_it_had_without_one(workers: Workers, earlier: str) -> None:
    workers.write_state(earlier)
    worker = workers.start(GREENWORKER_INSTANCE="mail")
    assert worker.name == earlier
    worker = workers.refuse(worker, earlier, GREENWORKER_INSTANCE="mail")
    assert worker.name == f"mail@{HOST}"
    end(worker)
    assert workers.start(GREENWORKER_INSTANCE="mail").name == f"mail@{HOST}"
    assert workers.states() == {f"mail@{HOST}": f"of {earlier}"}


def test_without_locks_the_broker_alone_decides(workers: Workers) -> None:
    workers.folder.write_text("no folder")
    first, second = workers.start(), workers.start()
    assert first.name == second.name == PLAIN
    assert workers.refuse(second, PLAIN).name == SECOND


def test_many_that_are_refused_at_once_soon_want_different_names(workers: Workers) -> None:
    def names(refusals: int) -> Collection[str]:
        chosen = set()
        for _ in range(50):
            worker = NodeName(PLAIN, settings=load_settings(environ=workers.environ), conflicts=refusals)
            workers.folder.unlink(missing_ok=True)
            workers.folder.write_text("no folder")
            chosen.add(workers.refuse(worker, PLAIN).name)
        return chosen

    assert len(names(0)) == 1
    assert len(names(5)) > 10


def test_it_gives_up_after_many_refusals(workers: Workers) -> None:
    worker = workers.start()
    for _ in range(own_name.MAX_CONFLICTS):
        worker = workers.refuse(worker, worker.name)
    with pytest.raises(NameTakenError, match="choose a different name"):
        workers.refuse(worker, worker.name)


def test_a_given_name_is_never_changed(workers: Workers) -> None:
    worker = workers.start(GREENWORKER_WORKER_NAME="mail", GREENWORKER_INSTANCE="shop")
    assert worker.name == f"mail@{HOST}"
    with pytest.raises(NameTakenError):
        workers.refuse(worker, worker.name)


def test_the_program_that_replaces_it_has_the_name_and_the_lock(workers: Workers) -> None:
    worker = workers.start()
    handed_on = worker.exec_environ()
    assert worker._lock is not None
    assert os.get_inheritable(worker._lock)
    assert workers.start(**handed_on).name == PLAIN
    assert not os.get_inheritable(worker._lock)
    other_process = {own_name.NAME_VARIABLE: handed_on[own_name.NAME_VARIABLE].replace(str(os.getpid()), "1", 1)}
    assert workers.start(**other_process).name == SECOND
