"""With ``App(config=...)``, the worker and the other commands read the same INI file as the clients."""

from pathlib import Path

import pytest

from greenworker import App
from greenworker.settings import load_settings
from tests.support.worker import Worker, run

SHOP = """
from greenworker import App
app = App("shop", config="shop.ini")

@app.task
def add(a, b): return a + b
"""
INI = """
[worker]
pool = eventlet
concurrency = 7
[broker]
url = sqlite:///{folder}/shop.db
[results]
url = sqlite:///{folder}/results.db
"""


@pytest.mark.full
def test_all_commands_read_app_config_file(tmp_path: Path) -> None:
    worker = Worker(tmp_path, app="shop:app", files={"shop.py": SHOP, "shop.ini": INI.format(folder=tmp_path)})
    at = worker._command.index("-C")
    del worker._command[at : at + 2]
    with worker:
        assert "eventlet, 7 slots" in worker.output
        called = run(tmp_path, "call", "-A", "shop:app", "--wait", "shop.add", "1", "2")
        assert called.stdout.strip() == "3", called
        assert "of 7" in run(tmp_path, "status", "-A", "shop:app").stdout
        assert worker.stop() == 0
    assert "eventlet, 7 slots" in run(tmp_path, "check-config", "-A", "shop:app", "--import").stdout


@pytest.mark.parametrize(("variable", "warnings"), [("live.ini", 2), ("shop.ini", 0)])
def test_sender_and_worker_warn_of_different_files(variable, warnings, tmp_path, monkeypatch, caplog) -> None:
    for name in ("shop.ini", "live.ini"):
        (tmp_path / name).write_text(INI.format(folder=tmp_path / name))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GREENWORKER_CONFIG", str(tmp_path / variable))
    app = App("shop", config="shop.ini", set_as_current=False)
    assert "shop.ini" in app.settings.broker.url[0]
    assert variable in app.use_settings(load_settings()).broker.url[0]
    assert ["shop.ini" in text and "live.ini" in text for text in caplog.messages] == [True] * warnings
