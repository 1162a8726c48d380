"""A queue that the sections [worker NAME] leave out is reported in the log, by check-config and by doctor."""

import json
import signal

import pytest

from tests.support.programs import load_program
from tests.support.worker import Worker, run

pytestmark = pytest.mark.full

TIMEOUT = 60
SECTIONS = "[worker]\nprocesses = 2\n{}\n[worker export]\n[worker ledger]\nconcurrency = 1\n"
WARNING = "No worker of this service consumes celery"


@pytest.fixture
def scene(open_scene, monkeypatch):
    scene = open_scene("redis", results="redis")
    (scene.folder / "proj.py").write_text(load_program("named_workers/project"))
    monkeypatch.setenv("BROKER", scene.url)
    monkeypatch.setenv("BACKEND", scene.results_url)
    return scene


@pytest.mark.parametrize(
    ("queues", "doctor_flags"), [("queues = celery", ()), ("", ("-C", "a.ini"))], ids=["written", "default"]
)
def test_a_dropped_queue_is_reported_once_everywhere(scene, queues, doctor_flags):
    (scene.folder / "a.ini").write_text(SECTIONS.format(queues))
    checked = run(scene.folder, "check-config", "-A", "proj", "-C", "a.ini", "--import")
    assert (checked.returncode, checked.stderr.count(WARNING)) == (0, 1)
    assert checked.stdout.startswith("Valid, but with 1 warning")
    with Worker(scene.folder, app="proj", named=False, arguments=["-C", "a.ini"]) as worker:
        worker.wait_for_line("all 3 worker processes are ready", TIMEOUT)
        doctor = run(scene.folder, "doctor", "-A", "proj", "--json", "--timeout", "5", *doctor_flags)
        (finding,) = (each for each in json.loads(doctor.stdout)["findings"] if each["check"] == "settings")
        assert "[worker default] with queues = celery" in finding["fix"]
        assert worker.output.count(WARNING) == 1
        worker.send(signal.SIGHUP)
        worker.wait_for_line(r"@\S+ ready", TIMEOUT, count=6)
        assert worker.stop() == 0
    assert worker.output.count(WARNING) == 2


def test_a_worker_without_a_supervisor_warns_and_starts(scene):
    with Worker(scene.folder, app="proj", arguments=["-Q", "x;y"]) as worker:
        worker.wait_for_line(r"@\S+ ready", TIMEOUT)
        worker.wait_for_line("separate queues with commas", TIMEOUT)
