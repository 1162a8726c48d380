"""The dashboard's search in the history, a task's page, and the view of where the time goes."""

from __future__ import annotations

import re
import time
from contextlib import closing

import pytest

from greenworker.app.services import history_store
from greenworker.broker.history import Chunk
from greenworker.protocol.history import PERIODS, SHORT_PERIOD, PeriodCosts, pack, term
from tests.conftest import skip_or_fail
from tests.integration.diagnosis.test_history import SECTIONS, count_ended, open_shop
from tests.integration.supervisor.test_dashboard import MARKUP, TOKEN, click, go, reload, text_of, wait_for_list
from tests.support.monitoring import browser as browser_support
from tests.support.polling import wait_until

pytestmark = pytest.mark.full

CUSTOMER = f"broken{MARKUP}"


@pytest.fixture(scope="module")
def shop(request, open_module_scene):
    """A project whose tasks have run on a worker that has since stopped."""
    skip_or_fail(request, browser_support.missing())
    shop = open_shop(open_module_scene("redis"), "celery")
    with shop.start(**SECTIONS):
        for customer in "acme", CUSTOMER:
            shop.send("order", customer)
        wait_until(lambda: count_ended(shop) == 5)
    return shop


@pytest.fixture(scope="module")
def browser(shop):
    worker = shop.start(http={"listen": "127.0.0.1:0", "token": TOKEN}, **SECTIONS)
    with browser_support.Browser(shop.scene.folder / "browser") as opened:
        opened.open(re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0])
        yield opened


def test_search_by_key_leads_to_attempts_parent_and_children(browser):
    reload(browser, TOKEN)
    browser.evaluate(f"document.getElementById('search-text').value = {f'customer={CUSTOMER}'!r}")
    browser.evaluate("document.getElementById('search').requestSubmit()")
    wait_for_list(browser, "2 listed")
    assert browser.evaluate("document.querySelectorAll('#found tbody tr').length") == 2
    browser.evaluate("document.querySelector('#found td.id button').click()")
    browser.wait_for(f"{text_of('attempts')}.includes('Attempt 2')")
    assert CUSTOMER in browser.evaluate(text_of("task-facts"))

    browser.evaluate("[...document.querySelectorAll('#task-facts button')].at(-1).click()")
    browser.wait_for(f"{text_of('task-title')} === 'shop.order' && {text_of('children')}.includes('Failed')")
    assert browser.evaluate("document.querySelector('main img')") is None

    click(browser, "Forget token")
    browser.wait_for(f"{text_of('task-note')}.includes('Enter the token')")
    browser.wait_for("!document.querySelector('main').textContent.includes('onerror')")
    assert browser.evaluate("fetch('search?search=acme').then(answer => answer.status)") == 401


def test_keys_are_hidden_without_the_token(shop, browser):
    shop.wait_for(shop.send("webhook", "initech"), "SUCCESS")
    listed = browser.wait_for(
        "fetch('tasks').then(answer => answer.text()).then(text => text.includes('webhook') && text)"
    )
    assert "initech" not in listed


def test_performance_view(shop, browser):
    start = int(time.time()) // SHORT_PERIOD * SHORT_PERIOD - 10 * SHORT_PERIOD
    costs = {"runs": 10, "seconds": 20.0, "cpu": 5.0, "calls": 15.0, f"host:{MARKUP}": 15.0, "run:71": 10}
    period = PeriodCosts("0", "old@lab", start + 1.0, start, {"shop.slow": costs})
    with closing(history_store(shop.scene.client.settings)) as store:
        store.add(PERIODS, Chunk(term(str(SHORT_PERIOD)), pack(period._asdict()), 600.0), 10**7, 1.0)
    reload(browser, "")
    go(browser, "performance")
    browser.wait_for(f"{text_of('costs')}.includes('shop.webhook')")
    first = browser.evaluate("document.querySelector('#costs tbody tr').innerText")
    assert "shop.slow" in first and f"calls 1.5 s, mostly to {MARKUP} · CPU 500 ms" in first
    widths = "[...document.querySelector('#costs .parts').children].map(each => each.style.width)"
    assert browser.evaluate(widths) == ["25%", "0%", "75%", "0%", "0%", "0%"]
    assert browser.evaluate("document.querySelector('#trends .starts').getAttribute('d')").count("M") >= 2
    click(browser, "Charts of shop.slow")
    browser.wait_for(f"{text_of('trends-title')}.startsWith('shop.slow')")
    browser.resize(390, 800)
    assert browser.evaluate("document.documentElement.scrollWidth") <= 390
