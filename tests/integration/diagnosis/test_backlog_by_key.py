"""One customer's tasks in ``queues --by-key``, ``purge --key``, ``doctor``, the dashboard and the log."""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from greenworker.app.remote.survey import survey
from tests.conftest import new_broker_url, skip_or_fail
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.dashboard import forget_token
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, Scene
from tests.support.tiers import quick_only
from tests.support.worker import run

MODULE = "tests.support.task_modules.debounced_tasks"
MARKUP = "<b>[red]x"
TOKEN = "0123456789abcdef0123"
LIMITS: dict[str, Any] = {
    "limit tests.plain": {"max_running": "1 per argument product", "log_keys": "yes"},
    "limit tests.serial": {"rate_limit": "1/h per argument product"},
}


class Store(Scene):
    def close(self) -> None:
        (self.folder / "hold-acme").unlink(missing_ok=True)  # a killed supervisor's worker waits for its tasks
        super().close()

    def command(self, *words: str) -> str:
        done = run(self.folder, *words, "-A", f"{MODULE}:celery", "-C", str(self.folder / "client.ini"))
        print(done.stdout, done.stderr)
        return done.stdout or done.stderr

    def by_key(self) -> dict[str, Any]:
        return {row["key"]: row for row in json.loads(self.command("queues", "--by-key", "--json"))["keys"]}

    def count_parked(self) -> int:
        return sum(survey(self.client, ["celery"], nodes=False).parked.values())

    def send_backlog(self) -> None:
        """Send it with Celery's client, whose messages have no timestamp."""
        (self.folder / "hold-acme").touch()
        for task, product, count in (
            ("plain", "acme", 4),
            ("serial", "acme", 101),
            ("serial", 42, 6),
            ("serial", MARKUP, 3),
        ):
            for _ in range(count):
                self.celery.send_task(f"tests.{task}", (product,), ignore_result=True)
        wait_until(lambda: self.count_parked() == 110, 30)


def open_store(folder: Path, request: pytest.FixtureRequest, broker: str, **sections: Any) -> Store:
    url = new_broker_url(broker, folder, request)
    results = new_broker_url("redis", folder, request) if broker == "rabbitmq" else False
    return Store(folder, url, app=f"{MODULE}:celery", results=results, worker={"concurrency": 4}, **sections)


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_commands_show_and_purge_one_key(broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with open_store(tmp_path, request, broker, **LIMITS) as store:
        (worker,) = store.start("worker")
        store.send_backlog()
        rows = store.by_key()
        assert [(key, row["waiting"], row["running"]) for key, row in rows.items()] == [
            ("product=acme", 103, 2),
            ("product=42", 5, 0),
            (f"product={MARKUP}", 2, 0),
        ]
        assert all(row["oldest"] > 0 for row in rows.values())
        assert "107 task(s) of tests.serial need about 4 days" in " ".join(store.command("doctor").split())
        assert "such as product=VALUE" in store.command("purge", "-f", "--key", "acme")
        assert ": 3 messages deleted" in store.command("purge", "-f", "--key", "product=acme", "--task", "*.plain")
        (tmp_path / "hold-acme").unlink()
        worker.stop()
        store.send("plain", "not sorted")
        store.send("plain", "delayed", countdown=3600)
        assert ": 5 messages deleted" in store.command("purge", "-f", "--key", "product=42")
        assert (store.count_parked(), store.waiting(), store.parked()) == (102, 1, 1)
        assert f"product={MARKUP}" in store.command("queues", "--by-key")


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_fair_backlog_is_shown_and_purged(broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    sections = {"limit tests.*": {"fair": "per argument product"}, "limit tests.refresh": {"debounce": "2s"}}
    sections["limit tests.serial"] = {"rate_limit": "1/h per argument product", "burst": "200"}
    with open_store(tmp_path, request, broker, **sections) as store:
        store.start("worker")
        (tmp_path / "hold-acme").touch()
        store.send("plain", "acme", count=400)
        wait_until(lambda: len(store.journal.lines()) == 4)
        store.send("serial", "acme", count=200)
        store.send("plain", 42, count=300)
        wait_until(
            lambda: [row["waiting"] for row in store.by_key().values()] == [596, 300] and not store.waiting(), 40
        )
        acme = store.by_key()["product=acme"]
        assert (acme["running"], acme["tasks"]) == (4, ["tests.plain", "tests.serial"])
        assert "of tests.serial need about" in " ".join(store.command("doctor").split())
        deleted = int(store.command("purge", "-f", "--key", "product=acme").split()[1])
        assert deleted >= acme["parked"] > 300
        burst = store.send("refresh", "debounced", count=20)
        (tmp_path / "hold-acme").unlink()
        store.wait_notes(1, burst[-1])
        expected = {"acme": 600 - deleted, 42: 300, "debounced": 1}
        wait_until(lambda: Counter(line["product"] for line in store.journal.lines()) == expected, 30)


@pytest.mark.full
def test_dashboard_shows_keys_only_with_token(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    skip_or_fail(request, browser_support.missing())
    with open_store(tmp_path, request, "redis", **LIMITS) as store, Browser(tmp_path / "browser") as browser:
        (worker,) = store.start("worker", http={"listen": "127.0.0.1:0", "token": TOKEN})
        url = re.findall(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]
        store.send_backlog()
        browser.resize(1280, 800)
        browser.open(f"{url}/#delayed")
        browser.wait_for("document.body.innerText.includes('Enter the token to see whose')")
        with pytest.raises(HTTPError, match="401") as refusal:
            urlopen(f"{url}/keys", timeout=20)
        refusal.value.close()
        browser.evaluate("document.getElementById('token-button').click()")
        browser.call("Input.insertText", text=TOKEN)
        browser.press("Enter")
        table = "document.getElementById('keys').textContent"
        browser.wait_for(f"{table}.includes('product={MARKUP}')")
        if folder := os.environ.get("PICTURES"):
            browser.picture(Path(folder) / "keys-narrow.png", 400, "dark")
            browser.picture(Path(folder) / "keys.png", 1280, "light")
        for path in "/metrics", "/status", "/fleet":
            with urlopen(Request(url + path), timeout=20) as response:
                assert b"acme" not in response.read()
        browser.evaluate("""document.querySelector('[aria-label="Purge product=42"]').click()""")
        browser.evaluate("document.getElementById('question-yes').click()")
        browser.wait_for(f"!{table}.includes('product=42') && {table}.includes('acme')")
        assert store.count_parked() == 105
        forget_token(browser)
        browser.wait_for(f"!{table}.includes('acme')")


@pytest.mark.parametrize("isolation", quick_only(["green", "process"], "green"))
@pytest.mark.parametrize("app", quick_only(["celery", "app"], "celery"))
def test_json_lines_have_key(app: str, isolation: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with open_store(tmp_path, request, "sqlite", **LIMITS) as store:
        log = {"format": "json", "level": "INFO", "tasks": "INFO"}
        (worker,) = store.start("worker", app=f"{MODULE}:{app}", task={"isolation": isolation}, log=log)
        (retried,) = store.send("plain", 42, 0, 1)
        (failed,) = store.send("plain", "acme", 0, "no number")
        (unlogged,) = store.send("serial", "globex")
        worker.wait_for_line("succeeded", count=2)
        worker.wait_for_line("TypeError")
        lines = [json.loads(line) for line in worker.output.splitlines() if line.startswith("{")]
        for task_id, keys in (retried, {"product": "42"}), (failed, {"product": "acme"}), (unlogged, None):
            own = [line for line in lines if line.get("task_id") == task_id]
            assert len(own) >= 3
            assert [line for line in own if line.get("task_keys") != keys] == []
