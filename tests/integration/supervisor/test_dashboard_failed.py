"""The dashboard shows the failed tasks on the broker, and retries and drops them."""

from __future__ import annotations

import json
import os
import re
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.dashboard import MARKUP, TOKEN, click, go, text_of
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene

GROUP = "KeyError in green.early"


@pytest.mark.full
def test_errors_survive_a_restart_and_can_be_retried_and_dropped(
    request: pytest.FixtureRequest, open_scene: OpenScene
) -> None:
    skip_or_fail(request, browser_support.missing())
    scene = open_scene("redis", results="redis", app="shop:app")
    (scene.folder / "shop.py").write_text(load_program("failed_tasks/shop"))
    (scene.folder / "broken").touch()
    environ = {"KIND": "own"}
    with scene.worker(environ=environ):
        one, dropped, *others = scene.send_each("green.early", [[MARKUP], [2], [3], [4]])
        with celery_client(scene.url, None) as celery:
            hidden = celery.send_task("green.early", ("password",), argsrepr="(hidden)").id
        for task_id in (one, dropped, hidden, *others, *scene.send("green.late", 1, count=2)):
            scene.outcome(task_id)
    (scene.folder / "broken").unlink()

    http = {"listen": "127.0.0.1:0", "token": TOKEN}
    with scene.worker(environ=environ, http=http) as worker, Browser(scene.folder / "browser") as browser:
        url = re.findall(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]
        browser.resize(1280, 800)
        browser.open(url)
        browser.wait_for(f"{text_of('kept-summary')}.includes('7 failed tasks kept')")
        go(browser, "errors")
        with urllib.request.urlopen(f"{url}/failed", timeout=10) as response:
            assert {key for group in json.load(response)["groups"] for key in group} == {
                "name",
                "exception",
                "count",
                "at",
            }
        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            urllib.request.urlopen(f"{url}/failed/tasks?name=green.early&exception=KeyError", timeout=10)
        refused.value.close()

        click(browser, f"Tasks of {GROUP}")
        browser.evaluate(f"document.getElementById('token').value = {TOKEN!r}")
        click(browser, "Submit")
        browser.wait_for(f"{text_of('kept-tasks')}.includes('(hidden)')")
        assert MARKUP in browser.evaluate(text_of("kept-tasks"))
        assert "('password" not in browser.evaluate(text_of("kept-tasks"))
        if folder := os.environ.get("PICTURES"):
            browser.picture(Path(folder, "failed.png"), 1280, "light")
        click(browser, one)
        assert "in work" in browser.evaluate(text_of("details-text"))
        click(browser, "Close", "#details")

        def act(label: str, confirmation: str | None, left: int) -> None:
            click(browser, label)
            if confirmation:
                click(browser, confirmation, "#question")
            browser.wait_for(f"{text_of('kept-note')}.startsWith('{left} kept')")

        act(f"Retry {one}", None, 6)
        act(f"Drop {dropped}", "Drop", 5)
        act(f"Retry {GROUP}", "Retry", 2)
        act("Drop KeyError in green.late", "Drop", 0)
        for task_id in (one, hidden, *others):
            wait_until(scene.client.AsyncResult(task_id).successful)
        assert len(scene.notes(dropped)) == 1
