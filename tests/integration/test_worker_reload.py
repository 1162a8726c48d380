"""``--reload``: new code after the running tasks, old code while the new one cannot be used, nothing left behind."""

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


def test_reload(tmp_path: Path) -> None:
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
        assert files_open < 1.5 * old[3], "what one process had open is open in the next"  # some come and go
        assert worker.stop() == 0
    client.close()


def test_signal_on_the_way_from_one_process_to_the_next_is_heard(tmp_path: Path) -> None:
    """What the app does at its exit may take its time."""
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


def test_worker_that_hangs_on_its_way_to_the_next_process_asks_to_be_replaced(tmp_path: Path) -> None:
    """By its exit code: with 0, systemd would not start it again."""
    tasks = load_program("worker_reload/hang_during_restart")
    files = {"shop/__init__.py": "", "shop/tasks.py": tasks}
    with Worker(tmp_path, app="shop.tasks:app", files=files, arguments=["--reload"]) as worker:
        (tmp_path / "shop" / "__init__.py").write_text("# changed")
        assert worker.wait(20.0) == EXIT_PUT_BACK


@pytest.mark.full
def test_new_module_with_a_fault_is_tried_again_when_it_changes(tmp_path: Path) -> None:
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
