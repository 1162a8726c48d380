"""Signals to a worker: HUP restarts it, USR1 logs task stacks, and others are harmless even if tasks handle them."""

from __future__ import annotations

import os
import pty
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.app import App
from greenworker.app.result import AsyncResult
from greenworker.errors import EXIT_OK
from greenworker.settings import load_settings
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import READY, Worker, environment, write_ini

SHOP = load_program("process_signals/shop")


class Shop:
    """A project in a folder, a client that sends its tasks, and the settings of its workers."""

    def __init__(self, folder: Path, pool: str) -> None:
        self.folder = folder
        self.words = folder / "shop" / "words.py"
        self.files = {"shop/__init__.py": "", "shop/tasks.py": SHOP, "shop/words.py": "WORD = 'old'"}
        urls = {
            "broker": {"url": f"sqlite:///{folder}/broker.db"},
            "results": {"url": f"sqlite:///{folder}/results.db"},
        }
        config = write_ini(folder / "client.ini", urls)
        self.client = App("client", settings=load_settings(config_files=(config,), environ={}), set_as_current=False)
        self.ini = {**urls, "worker": {"pool": pool, "concurrency": 50}, "log": {"format": "text"}}

    def worker(self, **options: Any) -> Worker:
        return Worker(self.folder, app="shop.tasks:app", ini=self.ini, files=self.files, **options)

    def call(self, task: str, *args: Any, **options: Any) -> AsyncResult:
        return self.client.send_task(f"shop.{task}", args, **options)

    def run(self, task: str, *args: Any) -> Any:
        return self.call(task, *args).get(timeout=20)


@pytest.fixture(params=["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path, request.param)
    with shop.client:
        yield shop


def test_hup_restarts_with_new_code_and_settings_after_running_tasks_finish(shop: Shop) -> None:
    """Invalid code or settings keep the old worker running. The automatically chosen node name is kept."""
    with shop.worker(named=False) as worker:
        name = worker.wait_for_line(READY)
        assert shop.run("say") == ["old", worker.pid]
        ini = shop.folder / "worker.ini"
        right = ini.read_text()

        shop.words.write_text("WORD = 'unfinished")
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Not restarting", 20.0)
        worker.wait_for_line(r"shop/words.py:1: WORD")
        # Not as long as "old": Python reuses a .pyc if the source has the same size and changed within the same second.
        shop.words.write_text("WORD = 'newer'")
        ini.write_text(right.replace("concurrency = 50", "concurency = 51"))
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Not restarting", 20.0, count=2)
        worker.wait_for_line("concurency.*did you mean")
        assert shop.run("say") == ["old", worker.pid]

        ini.write_text(right.replace("concurrency = 50", "concurrency = 51"))
        gate = shop.folder / "gate"
        running = shop.call("wait", str(gate))
        worker.wait_for_line("wait has started")
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Restarting with the current code and settings", 20.0)
        gate.touch()
        assert running.get(timeout=20) == "old"
        for _ in range(3):  # while the new process starts, which must survive them
            worker.send(signal.SIGUSR2)
        worker.wait_for_line(READY, 20.0, count=2)
        assert worker.wait_for_line(READY, count=2) == name
        worker.wait_for_line(f"pool .*{shop.ini['worker']['pool']}, 51 slots")
        assert shop.run("say") == ["newer", worker.pid]
        assert worker.stop() == EXIT_OK


@pytest.mark.full
@pytest.mark.parametrize("shop", ["gevent"], indirect=True)
def test_hup_during_restart_is_not_lost(shop: Shop) -> None:
    with shop.worker() as worker:
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Warm shutdown", 20.0)
        ends = worker.output.count("ready")
        while worker.output.count("ready") == ends:  # throughout the new process's startup
            worker.send(signal.SIGHUP)
            time.sleep(0.01)
        worker.wait_for_line(READY, 20.0, count=3)
        assert shop.run("say") == ["old", worker.pid]


@pytest.mark.full
@pytest.mark.parametrize("shop", ["gevent"], indirect=True)
def test_hup_of_a_closed_terminal_is_a_warm_shutdown(shop: Shop) -> None:
    worker = shop.worker()  # never started; it only writes the files
    log = shop.folder / "log"
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(shop.folder)
        output = os.open(log, os.O_WRONLY | os.O_CREAT)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.execve(sys.executable, worker._command, environment(shop.folder, {}))
    try:
        wait_until(lambda: log.exists() and " ready" in log.read_text(), 20.0, "it is ready")
        gate = shop.folder / "gate"
        running = shop.call("wait", str(gate))
        wait_until(lambda: "wait has started" in log.read_text(), what="the task runs")
        os.close(terminal)
        wait_until(lambda: "Warm shutdown" in log.read_text(), what="it has heard of that")
        gate.touch()
        assert running.get(timeout=20) == "old"
    finally:
        wait_until(lambda: os.waitpid(pid, os.WNOHANG)[0], 20.0, "it ends")


@pytest.mark.full
@pytest.mark.parametrize("shop", ["gevent"], indirect=True)
def test_hup_stays_ignored_under_nohup(shop: Shop) -> None:
    worker = shop.worker()
    worker._command = ["nohup", *worker._command]
    with worker:
        worker.send(signal.SIGHUP)
        worker.send(signal.SIGUSR1)
        worker.wait_for_line("Running tasks: 0")
        assert "SIGHUP" not in worker.output


def test_usr1_logs_task_stacks_and_other_signals_are_ignored(shop: Shop) -> None:
    with shop.worker() as worker:
        gate = shop.folder / "gate"
        waiting = [shop.call("wait", str(gate)) for _ in range(3)]
        worker.wait_for_line("wait has started", count=3)
        for signum in (signal.SIGUSR2, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGPOLL):
            worker.send(signum)
            worker.wait_for_line(f"Ignoring {signum.name}, which has no handler")
        worker.send(signal.SIGUSR1)
        worker.wait_for_line("Running tasks: 3")
        worker.wait_for_line(r'shop/tasks.py", line \d+, in wait')
        pausing = shop.call("pauses", str(shop.folder / "paused"))
        worker.wait_for_line("^pausing$")
        worker.send(signal.SIGUSR1)
        worker.wait_for_line(r'shop/tasks.py", line \d+, in pause$')
        (shop.folder / "paused").touch()
        assert pausing.get(timeout=20) is None
        spinning = shop.call("spin", str(shop.folder / "spun"))
        worker.wait_for_line("Event loop blocked")
        worker.send(signal.SIGUSR1)
        worker.wait_for_line(r'shop/tasks.py", line \d+, in spin')
        (shop.folder / "spun").touch()
        assert spinning.get(timeout=20) is None
        gate.touch()
        assert [each.get(timeout=20) for each in waiting] == ["old"] * 3
        assert worker.stop() == EXIT_OK


@pytest.mark.full
def test_alarm_reaches_only_task_that_set_it(shop: Shop) -> None:
    with shop.worker() as worker:
        gate = shop.folder / "gate"
        neighbours = [shop.call("wait", str(gate)) for _ in range(10)]
        assert shop.run("alarmed", False) == "Late"
        assert shop.run("alarmed", True) == "Late"
        assert shop.run("alarmed", False, "setitimer", "KeyboardInterrupt") == "KeyboardInterrupt"
        assert shop.run("alarmed", True, "setitimer", "SystemExit") == "SystemExit"
        worker.wait_for_line(r"The handler that task shop.alarmed\[.* installed for SIGALRM raised Late. .*soft_time")
        worker.wait_for_line(r"^shop.tasks.Late")

        shop.run("left")
        worker.wait_for_line(r"shop.left\[.*raised Late. The exception is ignored")

        shop.run("careless")
        worker.wait_for_line("Ignoring SIGALRM, which has no handler")
        worker.wait_for_line("shop.careless tried to handle SIGTERM")
        worker.wait_for_line("shop.careless tried to handle SIGHUP")
        worker.wait_for_line("shop.careless asked faulthandler to exit the process")
        gate.touch()
        assert [each.get(timeout=20) for each in neighbours] == ["old"] * 10
        assert worker.stop() == EXIT_OK


@pytest.mark.full
@pytest.mark.parametrize("shop", ["gevent"], indirect=True)
def test_hup_restarts_beat(shop: Shop) -> None:
    beat = shop.worker()
    beat._command[beat._command.index("worker")] = "beat"
    beat._command = [word for word in beat._command if word not in {"-n", "worker@%h"}]
    beat.launch()
    try:
        beat.wait_for_line("Beat: this node sends", 20.0)
        shop.words.write_text("WORD = 'unfinished")
        beat.send(signal.SIGHUP)
        beat.wait_for_line("Not restarting", 20.0)
        # Not as long as "old": Python reuses a .pyc if the source has the same size and changed within the same second.
        shop.words.write_text("WORD = 'newer'")
        beat.send(signal.SIGUSR2)
        beat.send(signal.SIGHUP)
        beat.wait_for_line("Beat: restarting", 20.0)
        beat.wait_for_line("Beat: this node sends", 20.0, count=2)
        assert beat.stop() == EXIT_OK
    finally:
        beat.kill()
