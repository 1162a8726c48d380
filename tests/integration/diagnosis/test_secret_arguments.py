"""What a sender has hidden stays out of the history, however the task is sent again."""

from __future__ import annotations

import json

import pytest

from greenworker.worker.process.failed_tasks import FailedQueries
from tests.support.monitoring.diagnosis import Shop
from tests.support.polling import wait_until
from tests.support.programs import load_program

HIDDEN = {"kwargs": {"card": "s3cret"}, "kwargsrepr": "<hidden>"}


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
@pytest.mark.parametrize("kind", ["celery", "native"])
def test_redaction_survives_every_resend(open_scene, kind, isolation):
    scene = open_scene("redis")
    shop = Shop(scene, kind)
    (scene.folder / "shop.py").write_text(load_program("diagnosis/logins"))
    sections = {"task": {"history": "1h", "keep_failed": "1h", "isolation": isolation}}
    sections["worker"] = {"deferred_limit": 0}  # so that every task that waits is parked
    send = scene.celery.send_task
    worker = shop.start(**sections)
    assert "ConsoleRenderer logs the local variables" in worker.output
    hidden = [send("shop.pay", (how,), **HIDDEN).id for how in ("auto", "retry", "park", "change", "fail")]
    hidden.append(send("shop.refresh", **HIDDEN).id)
    plain = send("shop.pay", ("change", "public")).id
    login = send("shop.login", ("ann", "s3cret"), {"token": "s3cret", "max_tokens": 5}).id
    send("shop.pay", kwargs={"how": "fail", "card": {"token": "s3cret"}})
    dashboard = FailedQueries(scene.client, lambda: ["celery"], None)
    wait_until(lambda: len(dashboard.tasks("shop.pay", "ValueError", 9)["tasks"]) == 2, 60)
    assert "s3cret" not in json.dumps(dashboard.tasks("shop.pay", "ValueError", 9))
    if kind == "native":
        hidden.append(send("shop.pay", ("checkpoint",), **HIDDEN).id)
        wait_until(lambda: scene.ids("walking"), 60)
        assert worker.stop() == 0
        worker = shop.start(**sections)
    (scene.folder / "repaired").touch()
    assert shop.run("failed", "retry", "--all", "--force").returncode == 0
    wait_until(lambda: {*hidden, plain, login} <= set(scene.ids("done")), 60)
    assert worker.stop() == 0

    assert {line["secret"] for line in scene.notes(*hidden, login) if line["event"] == "done"} == {"s3cret"}
    printed = shop.run("history", "--json", "--limit", "100").stdout
    assert "s3cret" not in printed
    shown = {run["id"]: run["arguments"] for run in json.loads(printed)["runs"] if run["state"] == "SUCCESS"}
    assert all(shown[each].endswith("<hidden>") for each in hidden)
    assert shown[plain] == "('changed', 'public')"
    assert shown[login] == "('ann', '***') {'token': '***', 'max_tokens': 5}"
