"""Automatic choice of node names among workers that share a state directory."""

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
    """Starts simulated workers. Each holds its own lock, as a separate process would."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environ = {"STATE_DIRECTORY": str(folder)}

    def start(self, **environ: str) -> NodeName:
        environ = {**self.environ, **environ}
        return NodeName.choose(load_settings(environ=environ), environ)

    def refuse(self, worker: NodeName, *nodes: str, **environ: str) -> NodeName:
        """Simulate a name conflict: the broker reports ``nodes``, one of which has the worker's name."""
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
    assert worker.lock is not None
    os.close(worker.lock)


def test_worker_takes_first_free_name(workers: Workers) -> None:
    first, second, third = (workers.start() for _ in range(3))
    assert [first.name, second.name, third.name] == [PLAIN, SECOND, THIRD]
    end(second)
    assert workers.start().name == SECOND


def test_name_with_saved_state_is_preferred(workers: Workers) -> None:
    workers.write_state(THIRD)
    assert [workers.start().name for _ in range(2)] == [THIRD, PLAIN]


def test_state_moves_to_new_name_after_conflict(workers: Workers) -> None:
    workers.write_state(PLAIN)
    moved = workers.refuse(workers.start(), PLAIN, SECOND)
    assert moved.name == THIRD
    assert workers.states() == {THIRD: f"of {PLAIN}"}


def test_conflict_leaves_other_workers_state_alone(workers: Workers) -> None:
    first, second = workers.start(), workers.start()
    workers.write_state(first.name)
    workers.write_state(second.name)
    assert workers.refuse(second, SECOND).name == THIRD
    assert workers.states() == {PLAIN: f"of {PLAIN}", THIRD: f"of {SECOND}"}


@pytest.mark.parametrize("earlier", [PLAIN, SECOND])
def test_instance_keeps_earlier_name_and_state_until_conflict(workers: Workers, earlier: str) -> None:
    workers.write_state(earlier)
    worker = workers.start(GREENWORKER_INSTANCE="mail")
    assert worker.name == earlier
    worker = workers.refuse(worker, earlier, GREENWORKER_INSTANCE="mail")
    assert worker.name == f"mail@{HOST}"
    end(worker)
    assert workers.start(GREENWORKER_INSTANCE="mail").name == f"mail@{HOST}"
    assert workers.states() == {f"mail@{HOST}": f"of {earlier}"}


def test_without_lock_files_only_broker_detects_conflicts(workers: Workers) -> None:
    workers.folder.write_text("no folder")
    first, second = workers.start(), workers.start()
    assert first.name == second.name == PLAIN
    assert workers.refuse(second, PLAIN).name == SECOND


def test_repeated_conflicts_randomize_next_name(workers: Workers) -> None:
    def names(refusals: int) -> Collection[str]:
        chosen = set()
        for _ in range(50):
            worker = NodeName(PLAIN, load_settings(environ=workers.environ), conflicts=refusals)
            workers.folder.unlink(missing_ok=True)
            workers.folder.write_text("no folder")
            chosen.add(workers.refuse(worker, PLAIN).name)
        return chosen

    assert len(names(0)) == 1
    assert len(names(5)) > 10


def test_gives_up_after_max_conflicts(workers: Workers) -> None:
    worker = workers.start()
    for _ in range(own_name.MAX_CONFLICTS):
        worker = workers.refuse(worker, worker.name)
    with pytest.raises(NameTakenError, match="choose a different name"):
        workers.refuse(worker, worker.name)


def test_explicit_name_is_never_changed(workers: Workers) -> None:
    worker = workers.start(GREENWORKER_WORKER_NAME="mail", GREENWORKER_INSTANCE="shop")
    assert worker.name == f"mail@{HOST}"
    with pytest.raises(NameTakenError):
        workers.refuse(worker, worker.name)


def test_name_and_lock_are_inherited_across_exec(workers: Workers) -> None:
    worker = workers.start()
    handed_on = worker.exec_environ()
    assert worker.lock is not None
    assert os.get_inheritable(worker.lock)
    assert workers.start(**handed_on).name == PLAIN
    assert not os.get_inheritable(worker.lock)
    other_process = {own_name.NAME_VARIABLE: handed_on[own_name.NAME_VARIABLE].replace(str(os.getpid()), "1", 1)}
    assert workers.start(**other_process).name == SECOND
