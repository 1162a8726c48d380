"""The supervisor's management of its workers, which here are small programs that send scripted reports."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from dataclasses import replace

import pytest

from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, EXIT_SOFTWARE
from greenworker.service.systemd import SystemdNotifier
from greenworker.settings.model import GuardianSettings, Settings
from greenworker.supervisor.supervisor import Supervisor
from tests.support.polling import wait_until
from tests.support.programs import fill, load_program

# Sends the same report repeatedly until it exits.
WORKER = load_program("supervisor/worker")


class Workers:
    """Starts worker processes. ``code``, ``report`` and ``exit_code`` apply to those started afterwards."""

    def __init__(self) -> None:
        self.code, self.report, self.exit_code = "", '{"ready": true}', 0
        self.started: list[subprocess.Popen[bytes]] = []

    def __call__(self, environ, descriptors):
        program = fill(WORKER, code=self.code, report=self.report, exit_code=self.exit_code)
        process = subprocess.Popen([sys.executable, "-S", "-c", program], env=environ, pass_fds=descriptors)
        self.started.append(process)
        return process


@pytest.fixture
def workers():
    made = Workers()
    yield made
    for process in made.started:
        process.kill()
        process.wait(5.0)


@pytest.fixture
def heard():
    reader, writer = os.pipe()
    yield reader
    os.close(reader)
    os.close(writer)


def settings(**worker) -> Settings:
    return replace(Settings(), worker=replace(Settings().worker, **worker))


def supervisor_of(workers: Workers, ready: list[str], **worker) -> Supervisor:
    given = settings(**worker)
    return Supervisor(given, workers, lambda: given, lambda: ready.append("ready"), {}, SystemdNotifier(""))


def turn_until(supervisor: Supervisor, heard: int, reached) -> None:
    wait_until(reached, 20.0, state=lambda: supervisor, step=lambda: supervisor.run_once(heard))


def test_worker_at_max_tasks_exits_once_replacement_is_ready(workers, heard) -> None:
    def on_ready() -> None:
        workers.report, workers.exit_code = '{"ready": true, "started": 1}', EXIT_PUT_BACK

    supervisor = supervisor_of(workers, [], processes=2, max_tasks=10)
    supervisor.on_ready = on_ready
    workers.report = '{"ready": true, "started": 10}'
    turn_until(supervisor, heard, lambda: sum(each.poll() == EXIT_OK for each in workers.started) == 2)
    assert len(workers.started) == 4
    assert supervisor.report().started == 22 and supervisor.report().ready
    supervisor.handle_signal(signal.SIGTERM)
    turn_until(supervisor, heard, lambda: all(each.poll() is not None for each in workers.started))
    assert len(workers.started) == 4


def test_failed_reload_keeps_old_workers(workers, heard, caplog) -> None:
    ready: list[str] = []
    supervisor = supervisor_of(workers, ready, processes=2)
    turn_until(supervisor, heard, lambda: ready)
    workers.code = "sys.exit(70)"
    supervisor.handle_signal(signal.SIGHUP)
    turn_until(supervisor, heard, lambda: "keeping the old workers" in caplog.text)
    assert [each.poll() for each in workers.started] == [None, None, 70]
    assert supervisor.report().reloading, "until systemd has heard of it"
    turn_until(supervisor, heard, lambda: not supervisor.report().reloading)


def test_replacement_worker_inherits_quiet_mode(workers, heard) -> None:
    ready: list[str] = []
    workers.code = "signal.signal(signal.SIGTSTP, lambda *_: os._exit(5))"
    supervisor = supervisor_of(workers, ready, processes=1)
    turn_until(supervisor, heard, lambda: ready)
    supervisor.handle_signal(signal.SIGTSTP)
    turn_until(supervisor, heard, lambda: [each.poll() for each in workers.started[:2]] == [5, 5])


def test_hung_worker_gets_one_stack_dump_and_is_replaced(workers, heard, caplog, monkeypatch) -> None:
    monkeypatch.setattr("greenworker.supervisor.supervisor.HANG_MARGIN", 0.0)
    monkeypatch.setattr("greenworker.supervisor.supervisor.STACK_DUMP_DELAY", 1.0)
    ready: list[str] = []
    workers.code = "signal.signal(signal.SIGUSR1, signal.SIG_IGN); time.sleep(600)"
    supervisor = supervisor_of(workers, ready, processes=1)
    supervisor.settings = replace(supervisor.settings, guardian=GuardianSettings(hang_after=1.0))
    turn_until(supervisor, heard, lambda: "is hung; killing it" in caplog.text)
    turn_until(supervisor, heard, lambda: len(workers.started) == 2)
    assert caplog.text.count("dump its stacks") == 1
    assert workers.started[0].poll() == -signal.SIGKILL


def test_single_watched_worker_receives_sighup_and_sets_exit_code(workers, heard) -> None:
    ready: list[str] = []
    # It then stops reporting: a "ready" read in the same iteration would hide the reload.
    reload = "supervisor.sendall(b'{\"reloading\": true}\\n') or signal.pause()"
    workers.code = f"signal.signal(signal.SIGHUP, lambda *_: {reload})"
    workers.exit_code = EXIT_SOFTWARE
    supervisor = supervisor_of(workers, ready, processes=None, max_tasks=1)
    turn_until(supervisor, heard, lambda: ready)
    supervisor.handle_signal(signal.SIGHUP)
    turn_until(supervisor, heard, lambda: not supervisor.report().ready)
    assert supervisor.report().reloading and len(workers.started) == 1
    supervisor.handle_signal(signal.SIGTERM)
    turn_until(supervisor, heard, lambda: not supervisor.workers)
    assert supervisor.run() == EXIT_SOFTWARE


@pytest.mark.parametrize("processes", [1, None])
def test_a_worker_that_exits_with_0_is_replaced(workers, heard, processes) -> None:
    ready: list[str] = []
    supervisor = supervisor_of(workers, ready, processes=processes)
    turn_until(supervisor, heard, lambda: ready)
    workers.started[0].terminate()
    turn_until(supervisor, heard, lambda: len(workers.started) == 2 or supervisor.report().ending)
    assert workers.started[0].poll() == EXIT_OK
    assert not supervisor.report().ending


def test_a_recycle_is_postponed_while_an_older_worker_drains(workers, heard, caplog) -> None:
    caplog.set_level("INFO")
    ready: list[str] = []
    workers.report = '{"ready": true, "started": 1, "running": 1}'
    supervisor = supervisor_of(workers, ready, processes=1, max_tasks=1)
    turn_until(supervisor, heard, lambda: ready)
    turn_until(supervisor, heard, lambda: "is postponed" in caplog.text or len(workers.started) > 2)
    supervisor.run_once(heard)
    assert [each.poll() for each in workers.started] == [None, None]
    assert caplog.text.count("is postponed") == 1
    workers.started[0].terminate()
    turn_until(supervisor, heard, lambda: len(workers.started) == 3)


def test_a_worker_that_has_grown_beyond_max_memory_is_recycled(workers, heard) -> None:
    workers.code = "ballast = b'x' * 30_000_000"
    workers.report = '{"ready": true, "fresh_memory": 10000000}'
    supervisor = supervisor_of(workers, [], processes=1, max_memory=25_000_000)
    turn_until(supervisor, heard, lambda: len(workers.started) == 2)
