"""The IPC channel between supervisor and worker, including a worker that stops reading or exits."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from greenworker.settings import Settings
from greenworker.supervisor import child as children
from greenworker.supervisor.child import Child
from greenworker.supervisor.launcher import launch
from greenworker.supervisor.table import Generation, Position, Role, Table
from tests.support.polling import wait_until

WORKER = """
import json, os, signal, socket
line = socket.socket(fileno=int(os.environ["_GREENWORKER_PLACE"].split()[-1]))
say = lambda value: line.sendall(json.dumps(value).encode() + b"\\n")
say({"ready": True, "of a newer version": 1})
"""
ECHO = """
for question in line.makefile():
    number, name, arguments = json.loads(question)
    line.sendall(b'{"answer": [0, "to')  # torn by the next one, as a native thread may do
    line.sendall(b"\\n")
    say({"blocked": {"id": "1", "name": "add"}})
    say({"answer": [number, [name, arguments]]})
"""


@pytest.fixture
def start() -> Iterator[Callable[[str], Child]]:
    started: list[tuple[Child, subprocess.Popen[bytes]]] = []

    def begin(environ: Any, descriptors: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "-S", "-c", program], env=environ, pass_fds=descriptors)

    def start_one(code: str) -> Child:
        nonlocal program
        program = WORKER + code
        generation = Generation(1, Settings(), can_preload=False)
        child = Child(Role.WORKER, generation, Position("", 0), started_at=0.0)
        launch(child, Table(generation, generation), begin, {}, is_alone=False)
        started.append((child, child._process))
        wait_until(lambda: child.read() or child.report.ready)
        return child

    program = ""
    yield start_one
    for child, process in started:
        process.kill()
        process.wait(5.0)
        child.close()


def test_replies_arrive_despite_interleaved_and_torn_messages(start: Callable[[str], Child]) -> None:
    child = start(ECHO)
    answers = [child.ask("stack", id=str(number)) for number in range(3)]
    wait_until(lambda: child.read() or all(answer.done() for answer in answers))
    assert [answer.result() for answer in answers] == [["stack", {"id": str(number)}] for number in range(3)]
    assert child.blocked == {"id": "1", "name": "add"}


def test_unsent_requests_to_stalled_worker_are_bounded(
    start: Callable[[str], Child], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(children, "MAX_UNSENT_BYTES", 10_000)
    child = start("signal.pause()")
    with pytest.raises(OSError, match="is not reading requests"):
        for _ in range(10_000):
            child.ask("stack", id="x" * 1_000).cancel()
    assert not child._pending


def test_pending_request_fails_when_worker_exits(start: Callable[[str], Child]) -> None:
    child = start("line.recv(1)")
    answer = child.ask("stack", id="1")
    wait_until(lambda: child.exit_code is not None)
    child.close()
    with pytest.raises(OSError, match="has exited"):
        answer.result(0)
    with pytest.raises(OSError):
        child.ask("stack", id="1")
