"""``--reload``: restarts once running tasks finish, keeps the old code while the new is broken, and leaks no files."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.app import App
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK
from greenworker.settings import load_settings
from tests.support.programs import load_program
from tests.support.worker import Worker, write_ini

TASKS = load_program("worker_reload/tasks")


def test_reload_waits_for_running_tasks_and_valid_code(tmp_path: Path) -> None:
    words = tmp_path / "shop" / "words.py"
    files = {"shop/__init__.py": "", "shop/tasks.py": TASKS, "shop/words.py": "WORD = 'old'"}
    urls = {
        "broker": {"url": f"sqlite:///{tmp_path}/broker.db"},
        "results": {"url": f"sqlite:///{tmp_path}/results.db"},
    }
    config = write_ini(tmp_path / "client.ini", urls)
    client = App("client", settings=load_settings(config_files=(config,), environ={}))

    def say(after: Path | None = None) -> Any:
        return client.send_task("shop.say", (after and str(after),))

    with Worker(tmp_path, app="shop.tasks:app", ini=urls, files=files, arguments=["--reload"]) as worker:
        old = say().get(timeout=15)
        assert old[:2] == ["old", "old"]

        words.write_text("WORD = 'unfinished")
        worker.wait_for_line(r"shop/words.py changed but failed to load", 20.0)
        worker.wait_for_line(r"SyntaxError: .*shop/words.py:1: WORD = 'unfinished")
        running = say(after=tmp_path / "end")
        worker.wait_for_line("say has started")
        words.write_text("WORD = 'brand new'")
        worker.wait_for_line(r"shop/words.py changed: restarting once running tasks have finished", 20.0)
        words.write_text("WORD = 'brand new")
        (tmp_path / "end").touch()
        assert running.get(timeout=15)[:3] == old[:3]
        worker.wait_for_line(r"The worker will start when a Python file under .* changes", 20.0)
        words.write_text("WORD = 'brand new'")
        worker.wait_for_line(r"\bready\b", 20.0, count=2)
        word, environ, pid, files_open = say().get(timeout=15)
        assert (word, environ, pid) == ("brand new", "brand new", old[2])
        assert files_open < 1.5 * old[3], "what one process had open is open in the next"  # the count fluctuates
        assert worker.stop() == 0
    client.close()


@pytest.mark.full
def test_sigterm_during_restart_stops_worker(tmp_path: Path) -> None:
    """The signal arrives while the app's exit handler is running."""
    tasks = load_program("worker_reload/signal_during_restart")
    files = {"shop/__init__.py": "", "shop/tasks.py": tasks}
    urls = {"broker": {"url": f"sqlite:///{tmp_path}/broker.db"}}
    config = write_ini(tmp_path / "client.ini", urls)
    with (
        App("client", settings=load_settings(config_files=(config,), environ={})) as client,
        Worker(tmp_path, app="shop.tasks:app", ini=urls, files=files, arguments=["--reload"]) as worker,
    ):
        id = client.send_task("shop.visit").id
        worker.wait_for_line(rf"{id}\] succeeded", 15.0)
        (tmp_path / "shop" / "__init__.py").write_text("# changed")
        worker.wait_for_line("farewell", 20.0)
        worker.send(signal.SIGTERM)
        (tmp_path / "signalled").touch()
        assert worker.wait() == EXIT_OK


@pytest.mark.full
def test_hang_during_restart_exits_with_nonzero_code(tmp_path: Path) -> None:
    """With exit code 0, systemd would not restart the worker."""
    tasks = load_program("worker_reload/hang_during_restart")
    files = {"shop/__init__.py": "", "shop/tasks.py": tasks}
    with Worker(tmp_path, app="shop.tasks:app", files=files, arguments=["--reload"]) as worker:
        (tmp_path / "shop" / "__init__.py").write_text("# changed")
        assert worker.wait(20.0) == EXIT_PUT_BACK


@pytest.mark.full
def test_broken_new_module_is_retried_when_it_changes(tmp_path: Path) -> None:
    """The running worker has never imported it."""
    tasks = "from greenworker import App\napp = App('shop')\n"
    shop = tmp_path / "shop"
    files = {"shop/__init__.py": "", "shop/tasks.py": tasks}
    with Worker(tmp_path, app="shop.tasks:app", files=files, arguments=["--reload"]) as worker:
        (shop / "new.py").write_text("WORD = 'unfinished")
        (shop / "tasks.py").write_text(f"{tasks}import shop.new\n")
        worker.wait_for_line(r"shop/tasks.py changed but failed to load", 20.0)
        (shop / "new.py").write_text("WORD = 'finished'")
        worker.wait_for_line(r"shop/new.py changed: restarting", 20.0)
        worker.wait_for_line(r"\bready\b", 20.0, count=2)
        assert worker.stop() == EXIT_OK
