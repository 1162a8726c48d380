"""The dashboard of a Celery project, in a fleet that still includes a Celery worker."""

from __future__ import annotations

import re

import pytest

from tests.conftest import skip_or_fail
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.diagnosis import Shop
from tests.support.polling import wait_until
from tests.support.scene import OpenScene

TOKEN = "0123456789abcdef"


@pytest.mark.full
def test_errors_delayed_tasks_search_and_pausing(request: pytest.FixtureRequest, open_scene: OpenScene) -> None:
    skip_or_fail(request, browser_support.missing())
    shop = Shop(open_scene("redis"), "celery")
    worker = shop.start(http={"listen": "127.0.0.1:0", "token": TOKEN})
    url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
    assert url is not None
    failed = shop.send("fail", "no stock")
    shop.wait_for(failed, "FAILURE")
    shop.wait_for(shop.send("retry", 1800), "SCHEDULED")
    with shop.scene.celery_worker("old", "-Q", "mail") as old, Browser(shop.scene.folder / "browser") as browser:

        def wait_for(view: str, text: str, action: str = "") -> None:
            browser.evaluate(action or f"location.hash = '{view}'")
            browser.wait_for(f"document.getElementById('{view}-view').innerText.includes({text!r})", 40)

        browser.resize(1280, 800)
        browser.open(f"{url[0]}/livez")
        browser.evaluate(f"sessionStorage.setItem('token', '{TOKEN}')")
        browser.open(url[0])
        wait_for("nodes", "old@lab")
        wait_for("errors", "no stock")
        wait_for("delayed", "shop.retry")
        browser.evaluate(f"document.getElementById('search-text').value = '{failed[:8]}'")
        wait_for("tasks", "ValueError: no stock", "document.getElementById('search').requestSubmit()")
        wait_for("overview", "mail")
        buttons = "[...document.querySelectorAll('#overview-view button')].filter(each => each.innerText == 'Pause')"
        browser.wait_for(f"{buttons}.length == 1 && {buttons}[0].ariaLabel != 'Pause mail'")

        gate = shop.scene.folder / "gate"
        held = shop.scene.celery.send_task("shop.held", [str(gate)], queue="mail").id
        wait_until(lambda: shop.scene.client.control.inspect("old@lab", 20.0).active())
        done = shop.run("control", "revoke", held, "unsent", "-d", "old@lab", "--timeout", "20s")
        gate.touch()
        assert "has the id unsent" in done.stderr and held not in done.stderr
        assert "complete_ids" not in old.output, "Celery logs a traceback for a command that it lacks"
