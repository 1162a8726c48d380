"""``doctor`` finds a run that hangs while the worker has free slots."""

from __future__ import annotations

import json
import time

import pytest

from greenworker.control.diagnosis.stuck import STUCK_AFTER
from tests.support.polling import wait_until
from tests.support.worker import run


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_doctor_warns_of_one_hanging_run_and_its_fix_stops_it(open_scene, isolation):
    scene = open_scene("sqlite", results=True, task={"isolation": isolation})

    def hanging():
        report = json.loads(run(scene.folder, "doctor", "-C", "client.ini", "--json").stdout)
        return [each for each in report["findings"] if each["kind"] == "hanging"]

    scene.start("worker")
    scene.run("work", 0.01)
    (task_id,) = scene.send("work", 600)
    scene.wait_notes(1, task_id)
    assert hanging() == []
    time.sleep(STUCK_AFTER)  # the age of the run is what is tested
    scene.wait_notes(1, *scene.send("work", 600))  # so that the median run is a young one
    [finding] = hanging()
    assert finding["level"] == "warning"
    assert "(work)" in finding["text"]
    command = finding["fix"].partition("greenworker ")[2].split()
    assert run(scene.folder, *command, "-C", "client.ini").returncode == 0
    assert task_id in command
    wait_until(lambda: task_id not in str(hanging()), 30.0)  # on a busy machine, the second run is old by now
