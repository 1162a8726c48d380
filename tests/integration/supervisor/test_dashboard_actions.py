"""Actions on the dashboard and the command line report what has happened, on each broker."""

from __future__ import annotations

import json
import re
import urllib.error
import urllib.request

import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_client import celery_client
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.dashboard import MARKUP, TOKEN, click, go, picture, reload, text_of, wait_for_list
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, node
from tests.support.worker import run_in_process

pytestmark = pytest.mark.full

GROUP = "KeyError in green.early"
ENVIRON = {"KIND": "own"}
TO_WORKER = ("-d", node("worker"))
HEADERS = {"X-Greenworker-Token": TOKEN, "Content-Type": "application/json"}


@pytest.fixture(scope="module", params=BROKERS)
def scene(request, open_module_scene):
    skip_or_fail(request, browser_support.missing())
    task = {"history": "1h", "keep_failed": "1h"}  # unless that is set, hidden arguments are not kept
    with open_module_scene(request.param, results=True, app="shop:app", task=task) as opened:
        (opened.folder / "shop.py").write_text(load_program("failed_tasks/shop"))
        yield opened


@pytest.fixture(scope="module")
def failed_earlier(scene):
    """The ids of tasks that have failed on a worker that has since stopped."""
    (scene.folder / "broken").touch()
    with scene.worker(environ=ENVIRON):
        one, dropped, *others = scene.send_each("green.early", [[MARKUP], [2], [3], [4]])
        with celery_client(scene.url, None) as celery:
            hidden = celery.send_task("green.early", ("password",), argsrepr="(hidden)").id
        for task_id in (one, dropped, hidden, *others, *scene.send("green.late", 1, count=2)):
            scene.outcome(task_id)
    (scene.folder / "broken").unlink()
    return [one, dropped, hidden, *others]


@pytest.fixture(scope="module")
def tab(scene, failed_earlier):
    http = {"listen": "127.0.0.1:0", "token": TOKEN}
    with scene.worker(environ=ENVIRON, http=http) as worker, Browser(scene.folder / "browser") as opened:
        opened.open(re.findall(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0])
        yield opened


@pytest.fixture
def browser(tab):
    reload(tab, TOKEN)
    return tab


@pytest.fixture
def command(scene, tab, capsys):
    """A function that runs a command, and returns its exit code, its output and its errors."""

    def run(*words):
        timeout = "20s" if "-d" in words else "5s"  # without -d, all of it is spent
        capsys.readouterr()
        code, output = run_in_process(scene.folder, *words, "-C", str(scene.folder / "client.ini"), "-t", timeout)
        return code, output, capsys.readouterr().err

    return run


def get(path):
    return f"fetch({path!r}, {{headers: {HEADERS}}}).then(answer => answer.json())"


def wait_for_text(browser, name, text):
    browser.wait_for(f"{text_of(name)}.includes({text!r})", 40.0)


def wait_for_attempts(browser, task_id, numbers):
    listed = f"{get(f'search?id={task_id}')}.then(answer => answer.tasks.filter(task => task.runtime != null))"
    browser.wait_for(f"{listed}.then(tasks => tasks.map(task => task.attempt).sort().join() === {numbers!r})", 40.0)


def terminate_from_its_row(browser, name, task_id):
    browser.evaluate(f"location.hash = 'tasks?search={task_id}'")
    wait_for_list(browser, "Running")
    click(browser, f"Details of {name}, {task_id}")
    click(browser, "Terminate", "#details")
    click(browser, "Terminate", "#question")


def test_errors_survive_a_restart_and_can_be_retried_and_dropped(scene, failed_earlier, browser):
    one, dropped, hidden, *others = failed_earlier
    reload(browser, "")
    url = browser.evaluate("location.origin")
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
    picture(browser, "failed")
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


def test_enter_twice_retries_once_and_the_attempts_go_on(scene, browser):
    (scene.folder / "broken").touch()
    (task_id,) = scene.send("green.retrying", 1)
    kept = f"{get(f'failed/tasks?id={task_id}')}.then(answer => answer.tasks[0])"
    first = browser.wait_for(kept)
    go(browser, "errors")
    click(browser, "Tasks of KeyError in green.retrying")
    wait_for_text(browser, "kept-tasks", task_id[:8])
    browser.evaluate("""{
        const real = fetch, held = Promise.withResolvers();
        Object.assign(window, {posts: 0, release: held.resolve});
        window.fetch = async (path, options) => {
            const isPost = options.method === "POST";
            posts += isPost;
            if (isPost) await held.promise;
            return real(path, options);
        };
        document.querySelector("#kept-tasks [aria-label^=Retry]").focus();
    }""")
    browser.press("Enter")
    browser.press("Enter")
    assert browser.evaluate("release(), posts") == 1
    wait_for_text(browser, "said", "1 task sent again")
    wait_for_attempts(browser, task_id, "1,2,3,4")
    browser.wait_for(f"{kept}.then(task => task?.attempt === 4)")

    stale = {"name": "green.retrying", "exception": "KeyError", "id": task_id, "until": first["at"]}
    post = {"method": "POST", "headers": HEADERS, "body": json.dumps(stale)}
    answer = browser.evaluate(f"fetch('failed/retry', {post}).then(answer => answer.json())")
    assert answer["ok"].startswith("Nothing was sent again: what you chose is no longer kept")

    (scene.folder / "broken").unlink()
    code, output = run_in_process(scene.folder, "failed", "retry", task_id, "-C", str(scene.folder / "client.ini"))
    assert (code, output) == (0, "1 failed task sent again\n")
    wait_for_attempts(browser, task_id, "1,2,3,4,5")
    assert [note["attempt"] for note in scene.notes(task_id)] == [0, 1, 0, 1, 0], "each time, it has all its retries"
    browser.evaluate(f"location.hash = 'task/id={task_id}'")
    wait_for_text(browser, "attempts", "Attempt 5")
    picture(browser, "attempts")


def test_an_attempt_that_ends_after_its_retry_is_not_the_latest(scene, browser, command):
    gate = scene.folder / "overtaken"
    (parent,) = scene.send("shop.parent", str(gate))
    child = scene.outcome(parent)
    wait_for_attempts(browser, child, "2")
    gate.touch()
    wait_for_attempts(browser, child, "1,2")
    browser.evaluate(f"location.hash = 'task/id={parent}'")
    wait_for_text(browser, "children", "shop.overtaken")
    assert "Failed" in browser.evaluate(text_of("children"))
    browser.evaluate(f"location.hash = 'task/id={child}'")
    wait_for_text(browser, "attempts", "Attempt 2")
    assert "State\nFailed" in browser.evaluate(text_of("task-facts"))

    def stored_numbers():
        runs = json.loads(command("history", child, "--json")[1])["runs"]
        return [run["attempt"] for run in runs if run["arguments"]]  # the nodes remember none

    wait_until(lambda: len(stored_numbers()) == 2, 40.0)
    assert stored_numbers() == [1, 2]
    assert json.loads(command("task", child, "--json")[1])["attempt"] == 2


def test_a_terminated_task_changes_its_row(scene, browser):
    (task_id,) = scene.send("shop.hang", 1)
    terminate_from_its_row(browser, "shop.hang", task_id)
    wait_for_text(browser, "said", "The task was terminated")
    browser.wait_for(f"{text_of('found')}.includes('Revoked') && !{text_of('found')}.includes('Running')")
    picture(browser, "terminated")


def test_a_task_that_catches_everything_is_said_to_run_on(scene, browser, command):
    gate = scene.folder / "enough"
    (task_id,) = scene.send("shop.stubborn", str(gate))
    (note,) = scene.wait_notes(1, task_id)
    try:
        terminate_from_its_row(browser, "shop.stubborn", task_id)
        wait_for_text(browser, "question-text", "still running")
        assert f"kill -9 {note['pid']}" in browser.evaluate(text_of("question-more"))
        picture(browser, "still-running")
        for words in ("terminate", task_id), ("terminate_task", "shop.stub*"):
            code, _, errors = command("control", *words, *TO_WORKER)
            assert code == 1 and f"shop.stubborn[{task_id}] is still running on {node('worker')}" in errors
        (ordinary,) = scene.send("shop.hang", 1)
        scene.wait_notes(1, ordinary)
        assert command("control", "terminate", ordinary, *TO_WORKER)[::2] == (0, "")
    finally:
        gate.touch()


def test_revoking_a_shortened_id_says_that_it_matches_nothing(scene, command):
    (task_id,) = scene.send("shop.hang", 1)
    scene.wait_notes(1, task_id)
    code, _, errors = command("control", "revoke", task_id[:8], "never-sent")
    assert code == 0
    assert f"has the id {task_id[:8]}. It is the start of {task_id}" in errors
    assert "has the id never-sent" in errors
    assert f"is only the start of {task_id}" in command("task", task_id[:8])[2]
    assert task_id not in scene.client.control.inspect(node("worker"), 20.0).revoked()
    assert command("control", "revoke", task_id, "terminate=yes", *TO_WORKER)[::2] == (0, "")


def test_a_pause_is_stored_for_a_worker_that_is_down(scene, browser, command):
    # The task comes first: after the resume, the dashboard keeps this unknown queue only if it has seen a task in it.
    (task_id,) = scene.send("green.early", 1, queue="night")
    code, _, errors = command("control", "pause", "night")
    assert code == 0 and "No running worker consumes queue night. The pause is stored" in errors
    click(browser, "Resume night", timeout=60.0)
    wait_for_text(browser, "said", "No running worker consumes queue night. The resume is stored")
    click(browser, "Pause night", timeout=60.0)
    wait_for_text(browser, "said", "The pause is stored")
    assert "Failed" not in browser.evaluate(text_of("said"))
    wait_for_text(browser, "queues", "paused")
    picture(browser, "stored")
    with scene.worker("night", environ=ENVIRON, worker={"queues": "night"}):
        inspect = scene.client.control.inspect(node("night"), 20.0)
        wait_until(lambda: inspect.active_queues()[0]["paused"])
        assert command("control", "resume", "night")[::2] == (0, ""), "one of the two workers lacks the queue"
        assert scene.outcome(task_id) == 1


def test_rows_can_be_told_apart_on_a_phone(scene, browser):
    (scene.folder / "broken").touch()
    (failed,) = scene.send("green.late", 1)
    scene.outcome(failed)
    (running,) = scene.send("shop.hang", 1)
    (delayed,) = scene.fill("shop.hang", 1, countdown=300)  # RabbitMQ cannot list those that it delays
    browser.resize(390, 800)
    for view, table, text in (
        ("tasks", "found", failed[:8]),
        ("delayed", "delayed", delayed[:8]),
        ("worker", "running", running[:8]),
        ("errors", "failures", "green.late"),
    ):
        go(browser, view)
        ask_again = "document.getElementById('delayed-note').innerText.includes('listed') && onhashchange()"
        browser.wait_for(f"{text_of(table)}.includes({text!r}) || {ask_again}", 40.0)
        assert browser.evaluate("document.documentElement.scrollWidth") == 390
        picture(browser, view)
        browser.resize(390, 800)
    scene.client.control.terminate(running)
