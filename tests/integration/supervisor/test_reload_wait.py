"""``reload --wait`` has the result of each kind of service's reload. tests/systemd runs it under systemd."""

import tempfile
from collections.abc import Iterator

import pytest

from greenworker.cli import main, reload_wait
from tests.support.scene import OpenScene
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import Worker

PROJECT = """
import os
from greenworker import App, signals
app = App("proj")
app.task(name="proj.version")(lambda: {version})
"""
EXITS = "signals.worker_init.connect(lambda **_: os._exit(70), weak=False)"


@pytest.fixture
def runtime_directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        monkeypatch.setenv("RUNTIME_DIRECTORY", directory)
        yield directory


@pytest.mark.full
@pytest.mark.parametrize("service", ["single", "http", "processes"])
def test_the_exit_code_tells_whether_the_release_runs(
    open_scene: OpenScene,
    runtime_directory: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    service: str,
) -> None:
    scene = open_scene("redis", results="redis")
    arguments = {"single": [], "http": ["--http-listen", f"127.0.0.1:{free_port()}"], "processes": ["--processes", "2"]}
    environ = {"NOTIFY_SOCKET": f"{runtime_directory}/notify", "PYTHONDONTWRITEBYTECODE": "1"}
    source = scene.folder / "proj.py"
    source.write_text(PROJECT.format(version=1))

    def deploy(version: int, code: str = "") -> int:
        source.write_text(PROJECT.format(version=version) + code)
        return main.run(["reload", "--wait", "1m"])

    with scene.worker(app="proj:app", arguments=arguments[service], environ=environ) as worker:
        worker.wait_for_line(r"@\S+ ready$", count=2 if service == "processes" else 1)
        monkeypatch.setenv("MAINPID", str(worker.pid))
        assert deploy(2, "import missing") == 70
        assert scene.run("proj.version") == 1
        config = scene.folder / "worker.ini"
        settings = config.read_text()
        config.write_text(f"{settings}\nthis is no setting")
        assert deploy(3) == 70
        config.write_text(settings)
        assert deploy(4) == 0
        assert {scene.run("proj.version") for _ in range(4)} == {4}
        assert deploy(5, EXITS) == 70
        errors = capsys.readouterr().err
        assert errors.count("log has the reason") == 3, errors


@pytest.mark.full
@pytest.mark.usefixtures("runtime_directory")
def test_the_wait_ends_if_the_worker_does_not_report(tmp_path, monkeypatch, capsys) -> None:
    with Worker(tmp_path, app="proj:app", files={"proj.py": PROJECT.format(version=1)}) as worker:
        monkeypatch.setenv("MAINPID", str(worker.pid))
        assert main.run(["reload", "--wait", "0.5s"]) == 70
        assert "and goes on" in capsys.readouterr().err
        monkeypatch.setattr(reload_wait, "FIRST_REPORT_TIMEOUT", 0.5)
        assert main.run(["reload", "--wait", "1m"]) == 70
        assert "Type=notify" in capsys.readouterr().err


@pytest.mark.parametrize(("arguments", "advice"), [([], "only in ExecReload="), (["--all"], "leave out")])
def test_the_wait_is_only_for_a_units_own_worker(monkeypatch, capsys, arguments: list[str], advice: str) -> None:
    monkeypatch.delenv("MAINPID", raising=False)
    assert main.run(["reload", "--wait", "1m", *arguments]) == 64
    assert advice in capsys.readouterr().err
