"""``[worker] processes``: one command runs several workers, and the supervisor restarts and recycles them."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.errors import EXIT_CONFIG, EXIT_OK, EXIT_SOFTWARE
from tests.support.polling import wait_until
from tests.support.scene import TASKS, OpenScene, Scene
from tests.support.worker import Worker, run

READY = "all 2 worker processes are ready"


@pytest.fixture
def scene(open_scene: OpenScene) -> Scene:
    limit = {"limit tests.tidy": {"max_running": 1}}
    return open_scene("sqlite", worker={"processes": 2, "concurrency": 5, "shutdown_timeout": "1s"}, **limit)


@pytest.fixture
def supervisor(scene: Scene) -> Iterator[Worker]:
    with scene.worker() as worker:
        worker.wait_for_line(READY, 30.0)
        yield worker


def children(worker: Worker) -> list[int]:
    """Return the PIDs of the supervisor's children."""
    return list(map(int, Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text().split()))


def test_workers_share_slots_and_names_and_are_reloaded_without_losing_tasks(scene: Scene, supervisor: Worker) -> None:
    names = set(scene.client.control.inspect().ping())
    stats = scene.client.control.inspect().stats()
    assert sorted(each["pool"]["max-concurrency"] for each in stats.values()) == [2, 3]
    assert len(names) == 2 and all(re.match(r"\w+(-2)?@", name) for name in names), names

    with pytest.raises(AssertionError, match=rf"process {supervisor.pid} is already running workers named worker@"):
        scene.worker().start()
    assert supervisor.rss_bytes < 40_000_000, "it never imports the app"

    sent = scene.send("tidy", 0.02, count=20)
    notes = [line["event"] for line in scene.wait_notes(60, *sent)]
    assert notes == ["begin", "end", "cleaned"] * 20, "one at a time in both together"

    before = set(children(supervisor))
    sent += scene.send("work", 8.0)  # longer than a shutdown would wait
    sent += [scene.send("work", 0.2)[0] for _ in range(40)]
    assert str(supervisor.pid) in run(scene.folder, "reload", "-C", "worker.ini").stderr
    sent += [scene.send("work", 0.2)[0] for _ in range(40)]
    wait_until(lambda: len(children(supervisor)) == 2 and before.isdisjoint(children(supervisor)), 40.0)
    wait_until(lambda: len(scene.ids("end")) >= len(sent), 30.0)
    assert sorted(scene.ids("begin")) == sorted(sent), "each task ran once"

    killed = children(supervisor)[0]
    os.kill(killed, signal.SIGKILL)
    supervisor.wait_for_line(r"exited \(by SIGKILL\). Restarting now")
    wait_until(lambda: len(scene.client.control.inspect().ping() or ()) == 2, 20.0)

    (scene.folder / "worker.ini").write_text("[worker]\nprocesses = 3\nconcurency = 5\n")
    assert run(scene.folder, "reload", "-C", "worker.ini").returncode == EXIT_CONFIG
    supervisor.send(signal.SIGHUP)
    assert "concurency" in supervisor.wait_for_line("Reload cancelled")
    assert len(children(supervisor)) == 2
    assert supervisor.stop() == EXIT_OK


@pytest.mark.full
def test_remote_shutdown_stops_all_workers_but_sigterm_only_one(scene: Scene, supervisor: Worker) -> None:
    os.kill(children(supervisor)[0], signal.SIGTERM)
    supervisor.wait_for_line(r"exited \(exit code 0\). Restarting", 30.0)
    supervisor.wait_for_line(r"@\S+ ready$", 30.0, count=3)
    first = next(iter(scene.client.control.inspect().ping()))
    scene.client.control.shutdown(destination=[first])
    assert supervisor.wait() == EXIT_OK


@pytest.mark.full
def test_first_task_exiting_its_process_is_not_a_failed_start(scene: Scene) -> None:
    scene.send("exit_process", 1)
    with scene.worker(worker={"processes": 1}, task={"acks_late": "no"}) as supervisor:
        supervisor.wait_for_line(r"exited \(exit code 1\). Restarting", 30.0)
        scene.wait_notes(2, *scene.send("work", 0.01))


@pytest.mark.full
def test_max_memory_below_a_fresh_process_recycles_nothing(scene: Scene) -> None:
    with scene.worker(worker={"processes": 1, "max_memory": "10MB"}) as supervisor:
        supervisor.wait_for_line("max_memory is .* but a fresh worker process uses", 30.0)
        scene.wait_notes(2, *scene.send("work", 1.5))
        assert len(children(supervisor)) == 1
        assert "recycling it" not in supervisor.output
        assert supervisor.output.count("a fresh worker process uses") == 1


@pytest.mark.full
def test_supervisor_exits_if_workers_cannot_start(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("import nowhere\n")
    done = run(tmp_path, "worker", "-A", "broken:app", "--processes", "2")
    assert done.returncode == EXIT_SOFTWARE, done
    assert "nowhere" in done.stderr and "failed to start" in done.stderr


def test_too_many_processes_are_refused(tmp_path: Path) -> None:
    done = run(tmp_path, "worker", "-A", TASKS, "--processes", "10000")
    assert done.returncode == EXIT_CONFIG
    assert "from 1 to 256, or auto" in done.stderr
