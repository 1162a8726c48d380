"""An upgrade does not turn a task green that 0.11.0 has barred for shared state."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from greenworker.errors import EXIT_CONFIG
from tests.support.programs import PROGRAMS, load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker, run

SAVED = PROGRAMS / "defaults/verdicts.json"  # as 0.11.0 wrote it for the project beside it, with --thread-safe
BARRED = "shop.mail"
LOCKED = "shop.next_number"


@pytest.fixture
def scene(open_scene: OpenScene) -> Scene:
    scene = open_scene("redis", results="redis")
    (scene.folder / "shop.py").write_text(load_program("defaults/shop"))
    (scene.folder / "state").mkdir(exist_ok=True)
    saved_file(scene).write_bytes(SAVED.read_bytes())
    return scene


def saved_file(scene: Scene) -> Path:
    return scene.folder / "state/verdicts-0badcafe.json"


def project(scene: Scene, flags: str, **sections: dict) -> Worker:
    return scene.worker(app="shop", arguments=flags.split(), environ={"BROKER": scene.url}, **sections)


@pytest.mark.quick_cases("flag")
@pytest.mark.parametrize(
    ("flags", "sections"),
    [("--thread-safe", {}), ("-P gevent --thread-safe", {}), ("", {"task shop.*": {"begins_green": "yes"}})],
    ids=["flag", "pool", "section"],
)
def test_start_stops_and_prints_lines_with_which_it_succeeds(scene: Scene, flags: str, sections: dict) -> None:
    refused = project(scene, flags, **sections)
    refused.launch()
    assert refused.wait() == EXIT_CONFIG
    assert f"{BARRED}, because its runs share state" in refused.output
    printed = dict(re.findall(r"^\[(.*)\]\nisolation = (\w+)$", refused.output, re.MULTILINE))
    assert printed == {f"task {BARRED}": "process", f"task {LOCKED}": "green"}
    added = {header: {"isolation": value} for header, value in printed.items()}
    with project(scene, flags, **sections, **added) as worker:
        assert scene.run("shop.where") == worker.pid
        assert "for 1 of the 7 tasks" in worker.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("flags", "sections"),
    [("", {}), ("--thread-safe --isolation green", {}), ("--thread-safe", {"task shop.*": {"isolation": "green"}})],
    ids=["children", "flag", "section"],
)
def test_start_is_silent_if_the_task_stays_in_children_or_a_setting_decides(
    scene: Scene, flags: str, sections: dict
) -> None:
    with project(scene, flags, **sections) as worker:
        assert "earlier version" not in worker.output


@pytest.mark.full
def test_other_bars_and_a_damaged_file_only_warn(scene: Scene) -> None:
    rows = json.loads(SAVED.read_text())
    forked = rows[BARRED] | {"cause": "fork", "hazard": None, "detail": ""}
    blocked = forked | {"cause": "blocks"}
    cured = forked | {"cause": "examined", "earlier": [blocked]}
    saved_file(scene).write_text(json.dumps({BARRED: forked, "shop.convert": blocked, "shop.invoice": cured}))
    (scene.folder / "state/verdicts-00000000.json").write_text("[1, 2")
    with project(scene, "--thread-safe") as worker:
        worker.wait_for_line(f"has kept task {BARRED} in child processes, because a run has forked")
        worker.wait_for_line("has kept task shop.convert in child processes, because it has blocked")
        assert "shop.invoice" not in worker.output
        worker.wait_for_line("Cannot read which tasks .*verdicts-00000000.json")


@pytest.mark.full
def test_check_config_foresees_the_refusal_and_the_lower_concurrency(scene: Scene, monkeypatch) -> None:
    monkeypatch.setenv("BROKER", scene.url)
    check = ("check-config", "-A", "shop", "--import")
    refused = run(scene.folder, *check, "--thread-safe")
    assert refused.returncode == EXIT_CONFIG
    assert f"[task {BARRED}]\nisolation = process" in refused.stderr
    slower = run(scene.folder, *check, "--min-concurrency", "5")
    assert "threads, 5 slots" in slower.stdout
    assert "no task is green, so 5 run at once" in slower.stderr
