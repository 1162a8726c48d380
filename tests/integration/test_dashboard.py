"""The dashboard in a browser: what it shows of its tasks and queues, and what it can do to them."""

from __future__ import annotations

import itertools
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support import browser as browser_support
from tests.support.browser import Browser
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

TOKEN = "0123456789abcdef"
MARKUP = "<img src=nowhere onerror=document.title='taken'>"
GATED = load_program("page/gated")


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
def browser(scene: Scene, worker: Worker) -> Iterator[Browser]:
    url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
    assert url is not None
    with Browser(scene.folder / "browser") as browser:
        browser.open(url[0])
        browser.wait_for("!document.getElementById('data').hidden")
        yield browser


def text_of(name: str) -> str:
    return f"document.getElementById('{name}').innerText"


def click(browser: Browser, text: str, within: str = "body") -> None:
    """Click the button that has this text or label, when it is there."""
    buttons = f"[...document.querySelectorAll('{within} button')]"
    found = f"{buttons}.find(each => [each.textContent, each.ariaLabel].includes({text!r}) && each.offsetParent)"
    browser.wait_for(f"Boolean({found})")
    browser.evaluate(f"{found}.click()")


def test_without_the_token_it_shows_numbers_and_names_alone(scene: Scene, browser: Browser) -> None:
    scene.send("add", 1, 2, count=3)
    scene.send("fail", MARKUP)
    browser.wait_for(f"{text_of('failures')}.includes('ShopError')")
    shown = browser.evaluate("document.body.textContent")
    assert "onerror" not in shown and "Enter the token to see" in shown
    names = "[...document.querySelectorAll('#tasks tbody th')].map(each => each.textContent)"
    assert browser.evaluate(names) == ["tests.add", "tests.fail"]


def test_the_token_is_typed_in_and_leaves_no_trace_in_the_address(browser: Browser) -> None:
    click(browser, "Enter token")
    browser.call("Input.insertText", text=TOKEN)  # the field has the focus
    browser.press("Enter")
    browser.wait_for(f"{text_of('token-button')} === 'Forget token'")
    assert TOKEN not in browser.evaluate("location.href + document.cookie + JSON.stringify(localStorage)")


def test_texts_of_messages_stay_texts(browser: Browser) -> None:
    browser.wait_for(f"{text_of('failures')}.includes({MARKUP!r})".replace("\\'", "'").replace('"', "`"))
    assert browser.evaluate("document.images.length") == 0
    click(browser, "Failures with ShopError")
    assert MARKUP in browser.evaluate(text_of("details-text"))
    browser.press("Escape")
    assert "taken" not in browser.evaluate("document.title")


def test_one_click_shows_where_a_task_is_and_another_ends_it(scene: Scene, browser: Browser) -> None:
    (slow,) = scene.send("work", 60.0)
    click(browser, f"Stack of tests.work, {slow}")
    browser.wait_for(f"{text_of('details-text')}.includes('time.sleep(seconds)')")
    click(browser, "Terminate", "#details")
    click(browser, "Terminate", "#question")
    browser.press("Escape")
    browser.wait_for(f"{text_of('running-note')} === '0'")


def test_queues_are_paused_and_dead_letters_deleted(scene: Scene, browser: Browser) -> None:
    click(browser, "Pause celery")
    browser.wait_for(f"{text_of('faults')}.includes('celery has been paused')")
    scene.send("rejects")
    click(browser, "Resume celery")
    click(browser, "Dead letters of celery")
    browser.wait_for(f"{text_of('letters')}.includes('tests.rejects')")
    browser.evaluate("document.querySelector('#letters tbody input').click()")
    click(browser, "Delete", "#letters-box")
    click(browser, "Delete", "#question")
    browser.wait_for("document.getElementById('letters').hidden")


def test_it_says_first_which_task_blocks_a_process(scene: Scene, browser: Browser) -> None:
    gate = scene.folder / "gate"
    os.mkfifo(gate)
    scene.send("gated.blocks", str(gate))
    browser.wait_for(f"{text_of('faults')}.startsWith('Blocked')")
    assert "gated.blocks has blocked worker for" in browser.evaluate(text_of("faults"))
    click(browser, "Show its stack", "#faults")
    browser.wait_for(f"{text_of('details-text')}.includes('posix.open(gate')")
    browser.press("Escape")
    with gate.open("w"):
        pass
    browser.wait_for(f"!{text_of('faults')}.includes('Blocked')")


def test_whatever_keys_can_reach_has_a_name(browser: Browser) -> None:
    elements = browser.call("Accessibility.getFullAXTree")["nodes"]
    reached = [each for each in elements if any(found["name"] == "focusable" for found in each.get("properties", ()))]
    nameless = [each for each in reached if not each["name"]["value"] and each["role"]["value"] != "RootWebArea"]
    assert len(reached) > 20 and not nameless


def test_it_bears_very_much_says_the_worst_first_and_rests_while_hidden(browser: Browser) -> None:
    real = browser.evaluate("fetch('status').then(answer => answer.json())")
    (process,), task, queue = real["processes"], real["tasks"][0], real["queues"][0]
    much = {
        **real,
        "processes": [{**process, "pid": number, "name": f"worker-{number}@here"} for number in range(256)],
        "tasks": [{**task, "name": f"tests.task_{number}"} for number in range(200)],
        "queues": [{**queue, "name": f"queue-{number}", "depth": 0} for number in range(500)],
    }
    much["processes"][7] |= {"blocked_for": 12.0, "blocked_by": {"id": "1", "name": "tests.task_7"}, "running": 10_000}
    running = [{"id": str(number), "name": MARKUP, "process": "worker-7@here", "age": 5.0} for number in range(100)]
    answers = {"running": {"total": 10_000, "running": running, "silent": []}, "history": {"interval": 5, "points": []}}
    # In place of the server. In each answer, 10 s have passed, and a queue has 1,000 more messages. The page's own
    # timers run 100 times as fast.
    script = f"""
        const much = {json.dumps(much)}, answers = {json.dumps(answers)}, wait = window.setTimeout;
        window.setTimeout = (action, time) => wait(action, time / 100);
        window.fetch = async path => {{
            if (path === "status") {{
                much.time += 10;
                much.queues[9].depth += 1_000;
            }}
            return Response.json(path === "status" ? much : answers[path.split("?")[0]]);
        }};
    """
    added = browser.call("Page.addScriptToEvaluateOnNewDocument", source=script)
    browser.open(browser.evaluate("location.href"))
    browser.wait_for(f"{text_of('faults')}.includes('queue-9 is growing by 6,000 a minute')")
    told = browser.evaluate(text_of("faults"))
    assert told.startswith("Blocked") and "9,999 other tasks in it must wait" in told
    assert "10,000, the oldest 100 are listed" in browser.evaluate(text_of("running-note"))
    assert browser.evaluate("document.querySelectorAll('tbody tr').length") < 60
    click(browser, "Show all 500")
    assert browser.evaluate("document.querySelectorAll('#queues tbody tr').length") == 500

    browser.evaluate("Object.defineProperty(document, 'hidden', {value: true})")
    browser.evaluate("new Promise(done => wait(done, 100))")  # until what was asked is answered
    asked = browser.evaluate("much.time")
    browser.evaluate("new Promise(done => wait(done, 200))")
    assert browser.evaluate("much.time") == asked, "it asks nothing while nobody sees it"

    browser.call("Page.removeScriptToEvaluateOnNewDocument", identifier=added["identifier"])
    browser.open(browser.evaluate("location.href"))
    browser.wait_for("!document.getElementById('data').hidden")


def test_it_fits_a_phone(browser: Browser) -> None:
    browser.resize(360, 740)
    assert browser.evaluate("document.documentElement.scrollWidth") == 360
    if folder := os.environ.get("PICTURES"):  # for those who change the page
        for width, scheme in itertools.product((360, 1440), ("light", "dark")):
            browser.picture(Path(folder) / f"dashboard-{width}-{scheme}.png", width, scheme)


def test_it_says_since_when_there_is_no_answer(browser: Browser, worker: Worker) -> None:
    assert browser.errors == []
    worker.kill()
    browser.wait_for(f"{text_of('headline')}.startsWith('No response since')")
    assert "Retrying" in browser.evaluate(text_of("headline-more"))
