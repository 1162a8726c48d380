"""Workers with -B send and run periodic tasks, on each broker and under each pool. ``beat --list`` shows them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from greenworker import App
from greenworker.pool.base import CAPABILITIES
from greenworker.protocol.redelivery import SENT_AGAIN
from greenworker.settings import load_settings
from tests.support.beat import BROKERS, BeatNode, broker_url, is_whole
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, environment, run

SHOP = load_program("beat_worker/shop")
FILE = {"task": "shop.note", "schedule": "every 1s", "args": '["of the file"]'}


def ran(worker: Worker, name: str, word: str) -> list[str]:
    """The ids of the periodic task's runs."""
    return re.findall(rf"^ran ({name}:\S+) {word}$", worker.output, re.MULTILINE)


def test_worker_sends_and_runs_schedules_from_ini_file_and_code(tmp_path: Path) -> None:
    ini = {"beat": {"timezone": "Europe/Berlin"}, "beat file": FILE}
    with Worker(tmp_path, app="shop:app", ini=ini, files={"shop.py": SHOP}, arguments=["-B"]) as worker:
        wait_until(lambda: min(len(ran(worker, "code", "of the code")), len(ran(worker, "file", "of the file"))) >= 2)
        assert worker.stop() == 0
    assert is_whole(ran(worker, "code", "of the code"))
    assert is_whole(ran(worker, "file", "of the file"))
    assert "Two periodic tasks are named 'file'" in worker.output

    listed = run(tmp_path, "beat", "--list", "-A", "shop:app", "-C", str(tmp_path / "worker.ini"))
    assert listed.returncode == 0
    titles, *rows = [re.split(r"\s{2,}", line) for line in listed.stdout.splitlines()]
    assert titles == ["NAME", "TASK", "SCHEDULE", "LAST", "NEXT"]
    shown = {row[0]: row[1:] for row in rows}
    assert shown["nightly"][:3] == ["shop.note", "At 03:00 every day", "never"]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT03:00:00\+0[12]:00", shown["nightly"][3])
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\+0[12]:00", shown["file"][2])
    assert "Two periodic tasks are named 'file'" in listed.stderr


def test_task_marked_as_resent_runs_once(tmp_path: Path) -> None:
    """The worker that ran it remembers it, and others see its result. Unmarked duplicates run every time."""
    ini = {"worker": {"concurrency": 1}}
    twice = {"headers": {SENT_AGAIN: True}}
    with Worker(tmp_path, app="shop:app", ini=ini, files={"shop.py": SHOP}) as worker:
        client = App(
            "client", settings=load_settings(config_files=[tmp_path / "worker.ini"], environ=environment(tmp_path, {}))
        )
        client.send_task("shop.note", ("first",), task_id="tick:1", **twice)
        for options in (twice, {}, {}):
            wait_until(lambda: ran(worker, "tick", "first"))
            client.send_task("shop.note", ("again",), task_id="tick:1", **options)
        client.send_task("shop.note", ("last",), task_id="tick:2").get(timeout=20)
        wait_until(lambda: ran(worker, "tick", "last"))
        assert len(ran(worker, "tick", "again")) == 2
        worker.stop()
    with Worker(tmp_path, app="shop:app", ini=ini, files={"shop.py": SHOP}) as other:
        client.send_task("shop.note", ("again",), task_id="tick:2", **twice)
        client.send_task("shop.note", ("last",), task_id="tick:3", **twice)
        wait_until(lambda: ran(other, "tick", "last"))
        assert not ran(other, "tick", "again")
        assert "Beat has nothing to send" not in other.output
    client.close()


@pytest.mark.full
def test_beat_without_periodic_tasks_explains_how_to_define_them(tmp_path: Path) -> None:
    app = "from greenworker import App\napp = App('shop')\n"
    with BeatNode(tmp_path, app="shop:app", files={"shop.py": app}) as node:
        node.wait_for_line(r"Beat has nothing to send: shop has no periodic tasks\. Define them with \[beat NAME\]")


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("pool", CAPABILITIES)
def test_beat_works_under_each_pool(pool: str, broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    ini = {
        "worker": {"pool": pool, "concurrency": 4},
        "broker": {"url": broker_url(broker, tmp_path, request)},
        "beat": {"enabled": "yes", "lease_timeout": "1s"},
    }
    with Worker(tmp_path, app="shop:app", ini=ini, files={"shop.py": SHOP}) as worker:
        wait_until(lambda: len(ran(worker, "code", "of the code")) >= 4)
        assert worker.stop() == 0
    assert is_whole(ran(worker, "code", "of the code"))
    assert "Beat cannot" not in worker.output
