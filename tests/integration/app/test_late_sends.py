"""Sending tasks after the main thread has exited, or after all file descriptors were closed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.beat import broker_url, take_ids
from tests.support.broker import queue_file
from tests.support.programs import load_program
from tests.support.scene import sqlite_url
from tests.support.worker import environment

CLIENT = load_program("late_sends/client")


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_task_is_sent_at_exit_and_after_daemonizing(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = broker_url(broker, tmp_path, request)
    ways = ("atexit", "thread", "closed", "daemon")
    clients = [
        subprocess.Popen(
            [sys.executable, "-c", CLIENT, url, way],
            cwd=tmp_path,
            env=environment(tmp_path, {}),
            stderr=subprocess.PIPE,
            text=True,
        )
        for way in ways
    ]
    errors = {way: client.communicate(timeout=30)[1] for way, client in zip(ways, clients, strict=True)}
    assert errors == dict.fromkeys(ways, "")
    assert len(take_ids(url)) == 6
    others = [tmp_path / f"{way}{number}" for way in ways[2:] for number in range(20)]
    assert [other.name for other in others if other.read_text() != "whole"] == []


@pytest.mark.full
def test_embedded_broker_requires_close_before_daemonizing(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    queue_file.Consumer(tmp_path / "state/broker.db").close()
    url = sqlite_url(tmp_path)
    for way, closes in (("closed", False), ("daemon", True)):
        program = CLIENT.replace("    if way", "    app.close()\n    if way") if closes else CLIENT
        client = subprocess.run(
            [sys.executable, "-c", program, url, way],
            cwd=tmp_path,
            env=environment(tmp_path, {}),
            stderr=subprocess.PIPE,
            text=True,
            timeout=30,
            check=False,
        )
        assert ("call app.close() before daemonizing" in client.stderr) is not closes, client.stderr
        assert "" not in {(tmp_path / f"{way}{number}").read_text() for number in range(20 if closes else 0)}
    assert len(take_ids(url)) == 3
