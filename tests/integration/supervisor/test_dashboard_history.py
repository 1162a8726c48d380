"""The dashboard's search in the history, a task's page, and the view of where the time goes."""

from __future__ import annotations

import os
import re
import time
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.app.services import history_store
from greenworker.broker.history import Chunk
from greenworker.protocol.history import LONG_PERIOD, PERIODS, SHORT_PERIOD, PeriodCosts, pack, term
from tests.conftest import skip_or_fail
from tests.support.broker.history import add, ids
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.dashboard import MARKUP, TOKEN, click, forget_token, go, reload, text_of, wait_for_list
from tests.support.monitoring.diagnosis import NODE
from tests.support.monitoring.history import SECTIONS, count_ended, open_shop
from tests.support.polling import wait_until

pytestmark = pytest.mark.full

HEADERS = {"headers": {"X-Greenworker-Token": TOKEN}}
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

    forget_token(browser)
    browser.wait_for(f"{text_of('task-note')}.includes('Enter the token')")
    browser.wait_for("!document.querySelector('main').textContent.includes('onerror')")
    assert browser.evaluate("fetch('search?search=acme').then(answer => answer.status)") == 401


@pytest.mark.parametrize(
    ("field", "typed", "shown"),
    [
        ("found-key", "acme", "A key is written NAME=VALUE, such as customer=acme"),
        ("found-key", "customer = acme", "sent to acme"),
        ("found-key", "tenant=acme", "only the keys that its limits name"),
        ("search-text", "customer = acme", "A key has no spaces around its ="),
    ],
)
def test_a_mistyped_key_is_found_or_gets_a_hint(browser, field, typed, shown):
    reload(browser, TOKEN)
    go(browser, "tasks")
    browser.evaluate(f"document.getElementById('{field}').value = {typed!r}")
    click(browser, "Search")
    browser.wait_for("location.hash.includes('acme')")
    wait_for_list(browser, shown)
    assert "shop.order" not in browser.evaluate(text_of("found"))


def test_the_command_line_refuses_spaces_in_a_key(shop):
    done = shop.run("history", "--key", "customer = acme")
    assert done.returncode == 64 and "without spaces around the =" in done.stderr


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
    assert browser.evaluate(widths) == ["25%", "0%", "75%", "0%", "0%", "0%", "0%"]
    assert browser.evaluate("document.querySelector('#trends .starts').getAttribute('d')").count("M") >= 2
    click(browser, "Charts of shop.slow")
    browser.wait_for(f"{text_of('trends-title')}.startsWith('shop.slow')")
    browser.resize(390, 800)
    assert browser.evaluate("document.documentElement.scrollWidth") <= 390


def picture(browser, name):
    if folder := os.environ.get("PICTURES"):
        for width in 390, 1280:
            browser.picture(Path(folder, f"{name}-{width}.png"), width, "light")


def test_a_slowdown_is_drawn_after_its_deploy_and_explained(shop, browser):
    start = int(time.time()) // LONG_PERIOD * LONG_PERIOD - 16 * LONG_PERIOD
    deploy = start + LONG_PERIOD - 60.5
    old = {"runs": 10, "seconds": 0.5, "cpu": 0.2, "database": 0.3, "queries": 30, "run:45": 10}
    new = {"runs": 10, "seconds": 2.3, "cpu": 0.2, "database": 2.1, "queries": 210, "run:56": 10}
    with closing(history_store(shop.scene.client.settings)) as store:
        for started_at, costs, numbers in (1.0, old, range(-5, 1)), (deploy, new, range(5)):
            for number in numbers:
                period = PeriodCosts(str(started_at), "a", started_at, start + number * LONG_PERIOD, {"bill": costs})
                store.add(PERIODS, Chunk(term(str(LONG_PERIOD)), pack(period._asdict()), 600.0), 10**7, 1.0)
    reload(browser, "")
    go(browser, "performance")
    browser.evaluate("Object.assign(document.getElementById('trends-span'), {value: 'day'}).onchange()")
    click(browser, "Charts of bill")
    browser.evaluate(f"Object.assign(document.getElementById('deploy'), {{value: {deploy}}}).onchange()")
    browser.wait_for(f"{text_of('changes')}.includes('bill')")
    assert re.search(r"(?s)50 ms, 3.0 queries.*230 ms, 21.0 queries.*\+180 ms", browser.evaluate(text_of("changes")))

    def numbers_of(line):
        path = browser.evaluate(f"document.querySelector('#trends path.{line}').getAttribute('d')")
        return [(float(x), float(y)) for x, y in re.findall(r"[ML]([\d.]+)[ ,]([\d.]+)", path)]

    line = numbers_of("run_p95")
    rises_at = max(x for x, y in line if y == line[0][1])
    assert 0 <= rises_at - numbers_of("starts")[0][0] <= 1
    picture(browser, "deploy")
    shown = shop.run("top", "--since", "5h").stdout
    assert re.search(r"database +30ms +210ms +\+180ms\s+queries +3.0 +21.0", shown)


def test_search_has_pages_an_end_and_an_address(shop, browser):
    start = int(time.time()) - 2
    with closing(history_store(shop.scene.client.settings)) as store:
        for number in range(230):  # three at a time, and 150 in the first second
            add(store, str(number), 600.0, name="paged", at=start + number // 3 / 50)

    def wait_for_ids(latest, oldest):
        shown = "[...document.querySelectorAll('#found td.id')].map(each => +each.textContent).sort((a, b) => a - b)"
        wait_until(lambda: browser.evaluate(shown) == list(range(oldest, latest + 1)), 40.0)

    browser.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
    reload(browser, TOKEN)
    browser.evaluate("location.hash = 'tasks?task=paged'")
    wait_for_ids(229, 132)
    click(browser, "Older runs")
    wait_for_ids(131, 33)

    for wrong in "noon", "2031-02-31 14:00", "2031-02-29":
        browser.evaluate(f"document.getElementById('found-until').value = {wrong!r}")
        click(browser, "Search")
        assert f"got {wrong}" in browser.evaluate(text_of("said"))
    browser.evaluate("document.getElementById('found-until').value = '2100-01-31'")
    click(browser, "Search")
    browser.wait_for("document.getElementById('found-until').value === '2100-01-31T23:59:59+05:30'")
    wait_for_ids(229, 132)
    browser.evaluate(f"document.getElementById('found-until').value = new Date({start}000).toLocaleString('sv')")
    click(browser, "Search")
    wait_for_ids(149, 51)
    click(browser, "Older runs")
    address = browser.evaluate("location.href")

    browser.call("Emulation.setTimezoneOverride", timezoneId="")
    browser.open("about:blank")
    browser.open(address)
    wait_for_ids(50, 0)
    assert browser.evaluate("document.getElementById('found-until').value").endswith("+05:30")
    assert browser.evaluate("document.getElementById('found-older').hidden")
    picture(browser, "search")


def test_pages_list_each_run_once_though_the_node_remembers_it_too(shop, browser):
    shop.scene.client.bulk([("shop.nap", ("burst", 0), {}, {})] * 700)
    with closing(history_store(shop.scene.client.settings)) as store:
        wait_until(lambda: len(ids(store, search="burst")) == 700, 60.0)
    listed = []
    page = ""
    while page is not None:
        path = f"search?task=shop.nap&state=SUCCESS&page={page}"
        answer = browser.evaluate(f"fetch({path!r}, {HEADERS}).then(answer => answer.json())")
        listed += [task["id"] for task in answer["tasks"]]
        page = answer["next_page"]
    assert len(listed) == len(set(listed)) == 700


def test_a_failed_task_is_retried_from_its_page(shop, browser):
    task_id = shop.send("nap", "acme", "no number")
    shop.wait_for(task_id, "FAILURE")
    reload(browser, TOKEN)
    assert browser.evaluate(f"fetch('failed/tasks?id={task_id}').then(answer => answer.status)") == 401
    wait_until_kept(browser, task_id)
    with closing(history_store(shop.scene.client.settings)) as store:
        wait_until(lambda: ids(store, id=task_id), 40.0)
        browser.evaluate(f"location.hash = 'task/id={task_id}'")
        browser.wait_for("!document.getElementById('task-retry').hidden")
        picture(browser, "retry")
        click(browser, "Retry", "#task-view")
        browser.wait_for(f"{text_of('said')} === '1 task sent again'")
        browser.wait_for("document.querySelectorAll('#attempts tbody tr .bad').length === 2")
        browser.wait_for("!document.getElementById('task-retry').hidden")
        picture(browser, "retried")
        wait_until(lambda: len(ids(store, id=task_id)) == 2, 40.0)
        add(store, "gone", state="FAILURE")
    browser.evaluate("location.hash = 'task/id=gone'")
    browser.wait_for(f"{text_of('task-note')}.includes('No message to retry')")
    assert browser.evaluate("document.getElementById('task-retry').hidden")


@pytest.mark.parametrize(("wrong", "error"), [("until=yesterday", "got yesterday"), ("page=x", "got x")])
def test_a_failed_search_says_why_and_lists_nothing(browser, wrong, error):
    reload(browser, TOKEN)
    go(browser, "tasks")
    wait_for_list(browser, "Succeeded")
    browser.evaluate(f"location.hash = 'tasks?{wrong}'")
    browser.wait_for(f"{text_of('found-note')}.endsWith({error!r})")
    assert browser.evaluate("document.querySelectorAll('#found tbody tr').length") == 0
    picture(browser, f"failed-{wrong}")


def test_a_run_that_is_newer_than_the_status_has_not_ended_in_the_future(shop, browser):
    with closing(history_store(shop.scene.client.settings)) as store:
        add(store, "ahead", name="ahead", at=time.time() + 600)
    reload(browser, TOKEN)
    browser.evaluate("location.hash = 'tasks?task=ahead'")
    assert browser.wait_for("document.querySelector('#found td:last-child')?.textContent") == "now"


def test_a_task_that_is_delayed_on_the_broker_has_a_page(shop, browser):
    task_id = shop.send("ping", countdown=7_200)
    reload(browser, TOKEN)
    browser.evaluate(f"location.hash = 'task/id={task_id}'")
    browser.wait_for(f"/Delayed.*in 2 h/s.test({text_of('task-facts')})")
    picture(browser, "delayed")


def wait_until_kept(browser, task_id):
    kept = f"fetch('failed/tasks?id={task_id}', {HEADERS})"
    browser.wait_for(f"{kept}.then(answer => answer.json()).then(answer => answer.tasks?.length)")


def test_a_part_of_a_chord_offers_no_retry(shop, browser):
    body = shop.scene.celery.signature("shop.ping", task_id="body")
    part = shop.scene.celery.send_task("shop.webhook", [7], chord=body, group_id="parts").id
    reload(browser, TOKEN)
    wait_until_kept(browser, part)
    with closing(history_store(shop.scene.client.settings)) as store:
        wait_until(lambda: ids(store, id=part), 40.0)
    browser.evaluate(f"location.hash = 'task/id={part}'")
    browser.wait_for(f"{text_of('task-note')}.includes('send the whole chord again')")
    assert browser.evaluate("document.getElementById('task-retry').hidden")
    picture(browser, "chord")
    go(browser, "errors")
    click(browser, "Tasks of AttributeError in shop.webhook")
    browser.wait_for(f"{text_of('kept-tasks')}.includes('Drop')")
    assert "Retry" not in browser.evaluate(text_of("kept-tasks"))


def test_the_overview_counts_the_failed_tasks_again_after_a_minute(shop, browser):
    reload(browser, TOKEN)
    shown = f"parseInt({text_of('kept-summary')})"
    before = browser.evaluate(shown)
    wait_until_kept(browser, shop.send("nap", "acme", "no number"))
    browser.evaluate("""{
        const real = fetch;
        window.fetch = async (path, options) => {
            const answer = await (await real(path, options)).json();
            return Response.json(path === "status" ? {...answer, time: answer.time + 60} : answer);
        };
    }""")
    browser.wait_for(f"{shown} > {before}")


def test_a_celery_task_that_is_sent_again_numbers_its_retries_on(shop, browser):
    task_id = shop.send("webhook", "broken again")
    wait_until_kept(browser, task_id)
    assert shop.run("failed", "retry", task_id).returncode == 0
    wait_until(lambda: sorted(each["attempt"] for each in shop.history(task_id) if each["runtime"]) == [1, 2, 3, 4])


def test_the_advice_stops_a_child_that_catches_everything(shop, browser):
    task_id = shop.send("stubborn")
    wait_until((shop.scene.folder / "stubborn").exists)
    done = shop.run("control", "terminate", task_id, "-d", NODE, "--timeout", "20s")
    advice = done.stderr.splitlines()[-1]
    assert (done.returncode, advice) == (1, f"greenworker control terminate {task_id} signal=KILL")
    shop.run(*advice.split()[1:], "-d", NODE, "--timeout", "20s")
    shop.wait_for(task_id, "REVOKED")
