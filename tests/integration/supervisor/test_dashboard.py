"""The dashboard in a browser: its views of tasks and queues, and the actions on them."""

from __future__ import annotations

import itertools
import json
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.wire import read
from greenworker.supervisor.web.overview import worst_first
from tests.conftest import skip_or_fail
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.dashboard import MARKUP, TOKEN, click, go, picture, reload, text_of, wait_for_list
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

GATED = load_program("page/gated")

StubServer = Callable[[dict[str, Any]], None]


@pytest.fixture(scope="module")
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Scene:
    skip_or_fail(request, browser_support.missing())
    opened = open_module_scene("sqlite", worker={"concurrency": 5}, http={"listen": "127.0.0.1:0", "token": TOKEN})
    (opened.folder / "gated.py").write_text(GATED)
    return opened


@pytest.fixture(scope="module")
def worker(scene: Scene) -> Iterator[Worker]:
    with scene.worker(arguments=["-I", "gated"]) as worker:
        yield worker


@pytest.fixture(scope="module")
def tab(scene: Scene, worker: Worker) -> Iterator[Browser]:
    url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
    assert url is not None
    scene.send("add", 1, 2, count=3)  # now, so that the first poll of the nodes sees them
    scene.send("fail", MARKUP)
    with Browser(scene.folder / "browser") as browser:
        browser.open(url[0])
        yield browser


@pytest.fixture
def browser(tab: Browser) -> Browser:
    """A newly loaded page with the token, so that no test sees the dialogs, lists or stubs of another."""
    reload(tab, TOKEN)
    return tab


@pytest.fixture
def stub_server(browser: Browser) -> Iterator[StubServer]:
    """A function that reloads the page with fixed answers by path, and with timers that run 10 times as fast."""
    added = []

    def stub(answers: dict[str, Any]) -> None:
        script = f"""
            const answers = {json.dumps(answers)}, wait = window.setTimeout;
            let asked = 0;
            window.setTimeout = (action, time) => wait(action, time / 10);
            window.fetch = async path => {{
                asked += path === "status";
                return Response.json(answers[path.split("?")[0]]);
            }};
        """
        added.append(browser.call("Page.addScriptToEvaluateOnNewDocument", source=script))
        reload(browser, TOKEN)

    yield stub
    for each in added:
        browser.call("Page.removeScriptToEvaluateOnNewDocument", identifier=each["identifier"])


def healthy_status(browser: Browser) -> dict[str, Any]:
    """Return the real status without its faults. It is cached, so it may still have those of an earlier test."""
    status = browser.wait_for("fetch('status').then(answer => answer.json()).then(now => now.tasks.length && now)")
    status |= {"why": "", "queues_fault": "", "results_fault": "", "dead": [], "failures": [], "findings": []}
    status["processes"][0] |= {"blocked_for": 0.0, "blocked_by": None, "idle_because": ""}
    status["queues"][0] |= {"depth": 0, "dead": 0, "paused": False, "consumers": 1, "oldest_age": None}
    return dict(status)


def test_error_details_are_hidden_without_token(browser: Browser) -> None:
    reload(browser, "")
    go(browser, "errors")
    browser.wait_for(f"{text_of('failures')}.includes('ShopError') && {text_of('task-names')}.includes('tests.fail')")
    go(browser, "tasks")
    wait_for_list(browser, "ShopError")
    shown = browser.evaluate("document.body.textContent")
    assert "onerror" not in shown and "Enter the token to see" in shown
    names = "[...document.querySelectorAll('#task-names tbody th')].map(each => each.textContent)"
    browser.wait_for(f"{names}[0] === 'tests.add' && {names}.includes('tests.fail')")  # most successes first


def test_entered_token_is_not_kept_in_url_cookies_or_local_storage(browser: Browser) -> None:
    reload(browser, "")
    click(browser, "Enter token")
    browser.call("Input.insertText", text=TOKEN)  # the field has the focus
    browser.press("Enter")
    browser.wait_for(f"{text_of('token-button')} === 'Forget token'")
    assert TOKEN not in browser.evaluate("location.href + document.cookie + JSON.stringify(localStorage)")


def test_a_token_in_curly_quotes_is_a_wrong_token(browser: Browser) -> None:
    reload(browser, "")
    click(browser, "Enter token")
    browser.call("Input.insertText", text=f"\u201c{TOKEN}\u201d")
    browser.press("Enter")
    browser.wait_for(f"{text_of('token-why')} === 'Wrong token. Enter it without quotes.'")
    assert "status of 401" in browser.errors.pop()


def test_markup_in_error_messages_is_escaped(browser: Browser) -> None:
    go(browser, "errors")
    browser.wait_for(f"{text_of('failures')}.includes({MARKUP!r})".replace("\\'", "'").replace('"', "`"))
    assert browser.evaluate("document.images.length") == 0
    from_nodes = f"{text_of('nodes-note')}.startsWith('asked') && {text_of('failures')}.includes('ShopError')"
    browser.wait_for(from_nodes, 40.0)
    click(browser, "ShopError in tests.fail, Failed")
    browser.wait_for(f"{text_of('details-text')}.includes('Traceback')")
    assert MARKUP in browser.evaluate(text_of("details-text"))
    task_id = browser.evaluate(text_of("details-ids"))
    click(browser, task_id)  # searches for it
    wait_for_list(browser, "1 listed")
    assert MARKUP in browser.evaluate(text_of("found"))
    assert browser.evaluate("document.images.length") == 0 and "taken" not in browser.evaluate("document.title")


def test_search_reports_unknown_task_id(browser: Browser) -> None:
    browser.evaluate("document.getElementById('search-text').select()")
    browser.call("Input.insertText", text="no-such-id")
    browser.press("Enter")
    wait_for_list(browser, "No node remembers no-such-id")


def test_running_task_can_be_inspected_and_terminated(scene: Scene, browser: Browser) -> None:
    (slow,) = scene.send("work", 60.0)
    go(browser, "worker")
    click(browser, f"Stack of tests.work, {slow}")
    browser.wait_for(f"{text_of('details-text')}.includes('time.sleep(seconds)')")
    click(browser, "Terminate", "#details")
    click(browser, "Terminate", "#question")
    browser.press("Escape")
    browser.wait_for(f"{text_of('running-note')} === '0'")


@pytest.mark.full
def test_task_can_be_paused_limited_terminated_and_purged(scene: Scene, browser: Browser) -> None:
    def act(button: str, said: str, confirm: str = "") -> None:
        click(browser, "Act on a task")
        browser.wait_for("document.getElementById('actions').open")
        browser.evaluate("document.getElementById('actions-task').value = 'tests.work'")
        click(browser, button, "#actions")
        if confirm:
            click(browser, confirm, "#question")
        browser.wait_for(f"{text_of('said')}.includes({said!r})")

    go(browser, "overview")
    (running,) = scene.send("work", 60.0)
    scene.wait_notes(1, running)
    act("Pause", "tests.work paused")
    scene.send("work", 60.0, count=2)
    act("Terminate and requeue", "1 running task(s) terminated and requeued", "Requeue")
    browser.wait_for(f"{text_of('faults')}.includes('tests.work is paused; 3 message(s) wait')", 40.0)
    act("Purge", "3 messages deleted", "Delete")
    click(browser, "Resume: tests.work")
    browser.wait_for(f"{text_of('said')}.includes('tests.work resumed')")
    act("Limit", "at most 1 at once")
    click(browser, "Undo: tests.work")
    browser.wait_for(f"{text_of('said')}.includes('has no max_running')")


def test_queue_can_be_paused_and_dead_letters_deleted(scene: Scene, browser: Browser) -> None:
    go(browser, "overview")
    click(browser, "Pause celery")
    browser.wait_for(f"{text_of('faults')}.includes('celery is paused')")
    scene.send("rejects")
    click(browser, "Resume celery")
    go(browser, "dead")
    click(browser, "Dead letters of celery")
    browser.wait_for(f"{text_of('letters')}.includes('tests.rejects')")
    browser.evaluate("document.querySelector('#letters tbody input').click()")
    click(browser, "Delete", "#letters-box")
    click(browser, "Delete", "#question")
    browser.wait_for("document.getElementById('letters').hidden")


@pytest.mark.full
def test_blocking_task_is_listed_first_with_its_stack(scene: Scene, browser: Browser) -> None:
    gate = scene.folder / "gate"
    os.mkfifo(gate)
    go(browser, "overview")
    scene.send("gated.blocks", str(gate))
    try:
        # A silent worker counts as blocked before it has reported the cause.
        browser.wait_for(f"{text_of('faults')}.includes('gated.blocks has blocked worker@')")
        assert browser.evaluate(text_of("faults")).startswith("Blocked")
        click(browser, "Show its stack", "#faults")
        browser.wait_for(f"{text_of('details-text')}.includes('posix.open(gate')")
        click(browser, "Terminate", "#details")
        assert re.search(r"control revoke \S+\nkill -9 \d+", browser.wait_for(text_of("question-more")))
        assert browser.evaluate("document.getElementById('question-yes').hidden")
        picture(browser, "blocking")
        click(browser, "Close", "#question")
        click(browser, "Close", "#details")
        go(browser, "tasks")
        browser.wait_for(f"{text_of('found-note')}.includes('no worker can answer now')")
        assert re.search(r"status of 503 .*/search\?", browser.errors.pop()), "the only request that may fail"
    finally:
        gate.write_text("")
    go(browser, "overview")
    browser.wait_for(f"!{text_of('faults')}.includes('Blocked')")


def test_focusable_elements_have_accessible_names(browser: Browser) -> None:
    elements = browser.call("Accessibility.getFullAXTree")["nodes"]
    reached = [each for each in elements if any(found["name"] == "focusable" for found in each.get("properties", ()))]
    nameless = [each for each in reached if not each["name"]["value"] and each["role"]["value"] != "RootWebArea"]
    assert len(reached) > 20 and not nameless


@pytest.mark.full
def test_large_status_is_truncated_and_sorted_by_severity_and_hidden_tab_stops_polling(
    browser: Browser, stub_server: StubServer
) -> None:
    real = healthy_status(browser)
    (process,), task, queue = real["processes"], real["tasks"][0], real["queues"][0]
    much = {
        **real,
        "processes": [{**process, "pid": number, "name": f"worker-{number}@here"} for number in range(256)],
        "tasks": [{**task, "name": f"tests.task_{number}"} for number in range(200)],
        "queues": [{**queue, "name": f"queue-{number}"} for number in range(500)],
    }
    much["processes"][7] |= {"blocked_for": 12.0, "blocked_by": {"id": "1", "name": "tests.task_7"}, "running": 10_000}
    much["queues"][3] |= {"depth": 500, "consumers": 0}
    much["broker"] = {"product": "Redis", "alarms": ["memory"], "evicted_keys": 7, "evicted_at": real["time"]}
    much["results_fault"] = "Connection refused"
    much["isolation"] = {**real["isolation"], "busy": 1, "max_children": 2, "waiting": 3}
    much["isolation"]["tasks"] = [{"name": "a.b", "reason": "isolation = process"}]
    for each in much["tasks"]:
        each["lately"] = {"ended": 0, "failed": 0, "retried": 0}
    storm = {"name": "a.b", "state": "RETRY", "exception": "OSError", "count": 895, "streak": 895, "at": real["time"]}
    running = [{"id": str(number), "name": MARKUP, "process": "worker-7@here", "age": 5.0} for number in range(100)]
    much["queues"][9] |= {"depth": 10_000, "history": [(ago, 100 * (100 - ago)) for ago in range(0, 100, 5)]}
    observed = {"broker": much["broker"], "queues": much["queues"], "errors": [storm]}
    found = read(Deployment, {"time": real["time"], "evicted_at": real["time"], **observed})
    answers = {
        "status": {**much, "findings": worst_first(much, found)},
        "fleet": {"measured_at": real["time"], "nodes": [{"name": "other@there"}], "errors": [storm]},
        "running": {"total": 10_000, "running": running, "silent": []},
        "failed": {"groups": []},
        "history": {"interval": 5, "points": []},
    }
    stub_server(answers)
    browser.wait_for(f"{text_of('faults')}.includes('queue-9 grows by 6,000 a minute')")
    told = browser.evaluate(text_of("faults"))
    assert told.startswith("Blocked") and "9,999 other task(s) in it must wait" in told
    for text in (
        "No worker consumes queue-3; 500 task(s) wait",
        "Fix: start a worker with -Q queue-3",
        "a.b was retried 895 times in a row: OSError",
        "The broker has a memory alarm",
        "The broker has evicted 7 key(s)",
        "Results cannot be stored: Connection refused",
    ):
        assert text in told
    assert browser.evaluate(text_of("headline")) == "6 problems and 1 warning"
    assert browser.evaluate("document.querySelectorAll('#faults tbody tr').length") == 7
    assert browser.evaluate("document.querySelectorAll('tbody tr').length") < 200
    click(browser, "Show all 500")
    assert browser.evaluate("document.querySelectorAll('#queues tbody tr').length") == 500
    go(browser, "worker")
    browser.wait_for(f"{text_of('running-note')}.includes('10,000, the oldest 100 are listed')")
    assert "1 busy of up to 2, 3 tasks waiting" in browser.evaluate(text_of("isolated-box"))
    assert "isolation = process" in browser.evaluate(text_of("isolated"))

    browser.evaluate("Object.defineProperty(document, 'hidden', {value: true})")
    browser.evaluate("new Promise(done => wait(done, 100))")  # let pending requests finish
    asked = browser.evaluate("asked")
    browser.evaluate("new Promise(done => wait(done, 500))")
    assert browser.evaluate("asked") == asked, "it asks nothing while nobody sees it"


@pytest.mark.full
def test_progress_is_drawn_names_stay_whole_and_errors_add_up(browser: Browser, stub_server: StubServer) -> None:
    status = healthy_status(browser)
    name = "assistant.tasks.summarize_conversation"
    exception = "ServiceTemporarilyUnavailableError"
    task = {"name": name, "node": "worker-1@assistant-7d9c", "process": "worker-1@here", "at": status["time"], "age": 5}
    running = [
        {**task, "id": "1", "progress": {"state": "PROGRESS", "text": "1 of 4", "fraction": 0.25}},
        {**task, "id": "2", "progress": {"state": "READING", "text": MARKUP, "fraction": None}},
    ]
    for each in running:
        each |= {"state": "STARTED", "args": "('a long prompt', " * 25}
    error = {
        **task,
        "id": "3",
        "state": "FAILURE",
        "exception": exception,
        "error": "try again later " * 30,
        "count": 2,
    }
    stub_server(
        {
            "status": {**status, "detailed": True},
            "fleet": {"measured_at": status["time"], "nodes": [{"name": "other@there"}], "errors": [error]},
            "running": {"total": 2, "running": running, "silent": []},
            "search": {"tasks": [*running, error]},
            "failed": {"groups": [{**error, "count": 7, "at": "2026-01-01T00:00:00Z"}]},
            "history": {"interval": 5, "points": []},
        }
    )
    browser.wait_for(f"asked > 2 && {text_of('figures')}.includes('Errors\\n2\\n2 failed, 0 retried\\n')")
    assert "7 failed tasks kept" in browser.evaluate(text_of("kept-summary"))
    for view, table in ("worker", "running"), ("tasks", "found"), ("errors", "kept"), ("errors", "failures"):
        go(browser, view)
        browser.wait_for(f"{text_of(table)}.includes({name!r})")
        if view != "errors":
            assert browser.evaluate(f"[...document.querySelectorAll('#{table} progress')].map(b => b.value)") == [0.25]
            assert f"READING {MARKUP}" in browser.evaluate(text_of(table))
        cells = f"[...document.querySelectorAll('#{table} tbody tr > * > *')]"
        heights = f"{cells}.filter(each => {[name, exception]}.includes(each.title)).map(each => each.offsetHeight)"
        if folder := os.environ.get("PICTURES"):
            browser.picture(Path(folder) / f"dashboard-{view}.png", 1280, "light")
        assert max(browser.evaluate(heights)) < 30, f"a name in {table} takes two lines"
        for width in 360, 1030, 1280:
            browser.resize(width, 800)
            assert browser.evaluate("document.documentElement.scrollWidth") == width, table


@pytest.mark.full
def test_a_customers_text_does_not_reorder_what_follows_it(browser: Browser, stub_server: StubServer) -> None:
    status = healthy_status(browser)
    keys = "acme\u202egnp.exe", "\u05e9\u05dc\u05d5\u05dd \u05e2\u05d5\u05dc\u05dd"  # an override, and Hebrew
    finding = {"level": "problem", "kind": "breaker", "fix": "", "action": []}
    findings = [{**finding, "subject": key, "text": f"The breaker of customer={key}: 12 of 34 failed"} for key in keys]
    stub_server(
        {
            "status": {**status, "detailed": True, "findings": findings},
            "fleet": {"measured_at": status["time"], "nodes": [], "errors": []},
            "failed": {"groups": []},
            "history": {"interval": 5, "points": []},
        }
    )
    browser.wait_for(f"{text_of('faults')}.includes('12 of 34')")
    if folder := os.environ.get("PICTURES"):
        browser.picture(Path(folder) / "dashboard-directions.png", 1280, "light")
    # For each finding, where the characters from the end of the key on are drawn
    positions = browser.evaluate("""[...document.querySelectorAll("#faults p:first-child")].map(line => {
        const text = line.lastChild, range = new Range();
        return [": ", "12", "34", "failed"].map(word => {
            range.setStart(text, text.data.indexOf(word));
            range.setEnd(text, text.data.indexOf(word) + 1);
            return range.getBoundingClientRect().left;
        });
    })""")
    assert [each == sorted(each) for each in positions] == [True, True]
    assert "acme\\u202egnp.exe" in browser.evaluate(text_of("faults"))


def test_views_fit_phone_width(browser: Browser) -> None:
    browser.resize(360, 740)
    for view in "tasks", "errors", "delayed", "dead", "nodes", "worker", "overview":
        go(browser, view)
        assert browser.evaluate("document.documentElement.scrollWidth") == 360, view
    if folder := os.environ.get("PICTURES"):  # screenshots for reviewing changes to the dashboard
        for width, scheme in itertools.product((360, 1440), ("light", "dark")):
            browser.picture(Path(folder) / f"dashboard-{width}-{scheme}.png", width, scheme)


def quiet_answers(browser: Browser) -> dict[str, Any]:
    status = healthy_status(browser)
    return {
        "status": status,
        "fleet": {"measured_at": status["time"], "nodes": [], "errors": []},
        "failed": {"groups": []},
        "history": {"interval": 5, "points": []},
    }


def test_words_stay_whole_at_phone_width(browser: Browser, stub_server: StubServer) -> None:
    group = {"exception": "ConnectionRefusedError", "name": "webhooks.tasks.reconcile_subscriptions", "count": 12_345}
    stub_server({**quiet_answers(browser), "failed": {"groups": [{**group, "at": 1}]}})
    browser.resize(360, 740)
    go(browser, "errors")
    browser.wait_for(f"{text_of('kept')}.includes('12,345')")
    broken_words = """(() => {
        const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), broken = [];
        while (texts.nextNode()) for (const word of texts.currentNode.data.matchAll(/[A-Z]?[a-z]+/g)) {
            const range = new Range();
            range.setStart(texts.currentNode, word.index);
            range.setEnd(texts.currentNode, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map(box => box.top)).size > 1) broken.push(word[0]);
        }
        return broken;
    })()"""
    assert browser.evaluate(broken_words) == []


def test_tasks_that_wait_for_a_limit_are_not_called_due_later(browser: Browser, stub_server: StubServer) -> None:
    assert "for a time or a limit" in browser.evaluate(text_of("figures"))
    task = {"id": "1", "name": "shop.deliver", "queue": "celery", "due": None}
    stub_server({**quiet_answers(browser), "delayed": {"tasks": [task]}})
    go(browser, "delayed")
    browser.wait_for(f"{text_of('delayed')}.includes('limited')")


def test_periodic_ids_and_chosen_children_are_readable(browser: Browser, stub_server: StubServer) -> None:
    answers = quiet_answers(browser)
    answers["status"]["isolation"]["tasks"] = [{"name": "shop.tick", "reason": "isolation = process"}]
    answers["status"]["detailed"] = True
    task = {"id": "shop.tick:2031-01-31T14:00:00Z", "name": "shop.tick", "state": "SUCCESS", "at": 1}
    stub_server({**answers, "search": {"tasks": [task]}, "running": {"total": 0, "running": [], "silent": []}})
    go(browser, "tasks")
    browser.wait_for(f"{text_of('found')}.includes('14:00:00')")
    go(browser, "worker")
    browser.wait_for(f"{text_of('isolated')}.includes('children')")


def test_unreachable_worker_is_reported(browser: Browser, worker: Worker) -> None:
    assert browser.errors == [], "a request or script failed in an earlier test"
    worker.kill()
    browser.wait_for(f"{text_of('headline')}.startsWith('No response since')")
    assert "Retrying" in browser.evaluate(text_of("headline-more"))
