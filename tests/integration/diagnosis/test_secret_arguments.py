"""A masked argument stays out of every command, view and record, however the task is sent again."""

from __future__ import annotations

import json

import pytest

from greenworker.cli.main import run
from greenworker.worker.process.failed_tasks import FailedQueries
from tests.support.monitoring.diagnosis import NODE, Shop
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


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
@pytest.mark.parametrize("kind", ["celery", "native"])
def test_no_command_or_view_shows_a_secret(open_scene, capsys, kind, isolation):
    scene = open_scene("redis", results="redis")
    shop = Shop(scene, kind)
    (scene.folder / "shop.py").write_text(load_program("diagnosis/logins"))
    shop.start(task={"history": "1h", "keep_failed": "1h", "isolation": isolation})  # which keeps hidden arguments
    secrets = ["s3cret-word", "https://ann:s3cret-url@example.org/", "s3cret-card"]
    call = {"kwargs": {"card": secrets[2]}, "kwargsrepr": "<hidden>"}
    ids = [scene.celery.send_task("shop.charge", (how, *secrets[:2]), **call).id for how in ("retry", "fail")]
    dead = scene.celery.send_task("shop.gone", secrets[:2], **call).id

    def printed(*words: str) -> str:
        run([*words, "-C", str(scene.folder / "client.ini")])
        return capsys.readouterr().out

    def check(expected: str, *words: str) -> None:
        for flags in ([], ["--json"]):
            wait_until(lambda flags=flags: expected in printed(*words, *flags), what=f"{expected} from {words}")
            assert "s3cret" not in printed(*words, *flags)

    scene.wait_notes(2, *ids)
    check("shop.charge", "inspect", "active")
    check("shop.charge", "inspect", "query_task", *ids)
    active = scene.client.control.inspect(NODE, 20.0).active()
    assert active[0]["kwargs"] == call["kwargs"], "a program gets what Celery gives it"
    (scene.folder / "go").touch()

    dashboard = FailedQueries(scene.client, lambda: ["celery"], None)
    wait_until(lambda: len(dashboard.groups()["groups"]) == 2, 60)
    assert "s3cret" not in json.dumps([dashboard.groups(), *map(dashboard.task, ids)])
    check("ValueError", "failed", "list", "-Q", "celery")
    check("https://ann:***@example.org/ has refused *** for ***", "inspect", "task_failures", "--json")
    check("Can't retry", "inspect", "task_history")
    check("ValueError", "history")
    check("<hidden>", "dead", "show", dead, "-Q", "celery")
    for task_id in ids:
        check("<hidden>", "failed", "show", task_id, "-Q", "celery")
        check("Traceback", "task", task_id)
    assert "s3cret-card" in printed("failed", "show", "--unmasked", "--json", ids[0], "-Q", "celery")

    (scene.folder / "repaired").touch()
    assert printed("failed", "retry", "--all", "--force", "-Q", "celery") == "2 failed tasks sent again\n"
    wait_until(lambda: set(ids) <= set(scene.ids("done")), 60)
    assert [line["secret"] for line in scene.notes(*ids) if line["event"] == "done"] == [secrets, secrets]
