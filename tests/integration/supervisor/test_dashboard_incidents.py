"""What the dashboard says when workers die or block and the broker fails, and how it takes an operator's mistakes.

The browser reaches it through a reverse proxy with TLS.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest

from greenworker.app.remote.survey import survey
from greenworker.app.services import stored_commands
from tests.conftest import skip_or_fail
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.monitoring.dashboard import TOKEN, click, forget_token, go, picture, text_of, wait_for_list
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, OpenScene, Scene, node
from tests.support.servers import amqp_certificates
from tests.support.servers.redis_server import RedisServer
from tests.support.servers.reverse_proxy import reverse_proxy
from tests.support.worker import Worker, run

pytestmark = pytest.mark.full

HTTP = {"listen": "127.0.0.1:0", "token": TOKEN}
DEADLINE = 90.0  # several polls


@pytest.fixture(scope="module", autouse=True)
def needs_programs(request: pytest.FixtureRequest) -> None:
    skip_or_fail(request, browser_support.missing() or amqp_certificates.missing())


@contextmanager
def dashboard_of(worker: Worker, folder: Path) -> Iterator[Browser]:
    port = int(re.findall(r"http://[\d.]+:(\d+)", worker.wait_for_line("Serving HTTP at"))[0])
    with reverse_proxy(port, folder / "proxy") as url, Browser(folder / "browser") as browser:
        browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # the proxy's own authority has signed it
        browser.resize(1280, 800)
        browser.open(url)
        enter_token(browser)
        yield browser


def enter_token(browser: Browser) -> None:
    click(browser, "Enter token")
    browser.evaluate(f"document.getElementById('token').value = {TOKEN!r}")
    click(browser, "Submit")
    wait_for_text(browser, "token-button", "Forget token")


def wait_for_text(browser: Browser, element: str, pattern: str) -> None:
    browser.wait_for(f"RegExp({pattern!r}).test({text_of(element)}.replace(/\\s+/g, ' '))", DEADLINE)


def act_on_task(browser: Browser, name: str, button: str) -> None:
    go(browser, "overview")
    click(browser, "Act on a task")
    browser.wait_for("document.getElementById('actions').open")
    browser.evaluate(f"document.getElementById('actions-task').value = {name!r}")
    click(browser, button, "#actions")


@pytest.mark.every_environment
@pytest.mark.parametrize("kind", BROKERS)
def test_killed_worker_is_a_problem_and_its_queue_stays(kind: str, open_scene: OpenScene) -> None:
    scene = open_scene(kind)
    link = None if kind == "sqlite" else scene.proxy()
    (web,) = scene.start("web", http=HTTP, broker={"url": scene.through(link) if link else scene.url})
    (killed,) = scene.start("killed", worker={"queues": "far"})
    (stopped,) = scene.start("stopped")
    scene.wait_notes(1, *scene.send("fail", "no stock", queue="far"))
    with dashboard_of(web, scene.folder) as browser:
        wait_for_text(browser, "figures", "on 3 nodes")
        assert stopped.stop() == 0
        killed.kill()
        scene.send("add", 1, 2, count=500, queue="far")
        problem = rf"{node('killed')} \(consuming far\) has not replied for .*, and has not announced a stop"
        wait_for_text(browser, "faults", problem)
        wait_for_text(browser, "faults", "No worker consumes far; 500 task")
        assert browser.evaluate(text_of("headline")) == "2 problems"
        assert node("stopped") not in browser.evaluate("document.body.textContent")
        wait_for_text(browser, "figures", "Waiting 500")
        picture(browser, f"killed-{kind}")
        go(browser, "errors")
        wait_for_text(browser, "kept", "ShopError tests.fail")
        if link is None:
            return

        status = "fetch('status').then(answer => answer.json())"
        age = "now.queues.find(queue => queue.name === 'far').oldest_age"
        waiting_since = f"{status}.then(now => {age} && now.time - {age})"
        browser.wait_for(waiting_since, DEADLINE)
        link.refuse()
        link.cut()
        go(browser, "dead")
        wait_for_text(browser, "dead-view", "Unknown, because the broker cannot be asked")
        go(browser, "overview")
        wait_for_text(browser, "faults", problem)
        picture(browser, f"outage-{kind}")
        browser.wait_for(
            "fetch('history').then(answer => answer.json()).then(all => all.points.at(-1).waiting == null)"
        )
        back_at = time.time()
        link.refuse(False)
        wait_for_text(browser, "faults", "No worker consumes far; 500 task")
        wait_for_text(browser, "faults", problem)
        assert browser.wait_for(waiting_since, DEADLINE) < back_at  # on RabbitMQ, only the queue's history tells


def test_worker_that_finishes_its_last_task_is_not_shown_as_ready(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    (web,) = scene.start("web", http=HTTP)
    (stopping,) = scene.start("stopping", worker={"queues": "far"})
    scene.wait_notes(1, *scene.send("work", 100.0, queue="far"))
    stopping.send(signal.SIGTERM)
    with dashboard_of(web, scene.folder) as browser:
        go(browser, "nodes")
        wait_for_text(browser, "nodes", f"{node('stopping')} not accepting tasks")
        picture(browser, "stopping")
    stopping.kill()


def test_worker_that_dies_unwatched_is_reported_after_a_reload_and_a_restart_of_the_broker(
    open_scene: OpenScene, tmp_path: Path
) -> None:
    with RedisServer(tmp_path / "broker") as broker:
        scene = open_scene(url=broker.url())
        (web,) = scene.start("web", http=HTTP)
        (killed,) = scene.start("killed", worker={"queues": "far"})
        url = re.findall(r"http://[\d.:]+", web.wait_for_line("Serving HTTP at"))[0]
        # This measures the queues more often than without a client, and does not poll the nodes either.
        wait_until(lambda: 'queue="far"' in httpx.get(f"{url}/metrics?nodes=no").text, DEADLINE)
        killed.kill()
        web.wait_for_line(f"Node {node('killed')} is lost", DEADLINE)
        assert f"{node('killed')} was lost" in run(scene.folder, "doctor", "-b", scene.url).stdout
        web.send(signal.SIGHUP)
        web.wait_for_line(r" ready$", DEADLINE, count=2)
        broker.restart()
        scene.send("add", 1, 2, count=500, queue="far")
        with dashboard_of(web, scene.folder) as browser:
            wait_for_text(browser, "faults", rf"{node('killed')} \(consuming far\) has not replied")
            wait_for_text(browser, "queues", "far no consumer 500")
            assert browser.evaluate(text_of("faults")).count("has not replied") == 1


def test_blocked_worker_is_a_problem_and_then_a_warning(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    (scene.folder / "gated.py").write_text(load_program("page/gated"))
    os.mkfifo(gate := scene.folder / "gate")
    (web,) = scene.start("web", http=HTTP)
    scene.start("far", worker={"queues": "far"}, arguments=["-I", "gated"])
    with dashboard_of(web, scene.folder) as browser:
        wait_for_text(browser, "figures", "on 2 nodes")
        scene.send("gated.blocks", str(gate), queue="far")
        wait_for_text(browser, "faults", rf"{node('far')} \(consuming far\) has not replied")
        assert "problem" in browser.evaluate(text_of("headline"))
        act_on_task(browser, "gated.blocks", "Terminate")
        wait_for_text(browser, "question-more", "Only killing its process")
        click(browser, "Terminate", "#question")
        wait_for_text(browser, "said", f"^Failed on {node('web')}: no task .*No reply from {node('far')}")
        gate.write_text("")
        wait_for_text(browser, "faults", rf"{node('far')} \(consuming far\) was silent for")
        wait_for_text(browser, "headline", "^1 warning$")


def test_celery_worker_is_a_problem_only_if_it_is_killed(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    (web,) = scene.start("web", http=HTTP)
    with (
        scene.celery_worker("killed", "-Q", "legacy", alone=False) as killed,
        dashboard_of(web, scene.folder) as browser,
    ):
        with scene.celery_worker("stopped", alone=False) as stopped:
            wait_for_text(browser, "figures", "on 3 nodes")
            stopped.send(signal.SIGTERM)
            wait_for_text(browser, "figures", "on 2 nodes")
        killed.kill()
        wait_for_text(browser, "faults", r"killed@lab \(consuming legacy\) has not replied .* not announced a stop")
        assert browser.evaluate(text_of("headline")) == "1 problem"


def test_advice_for_a_task_that_blocks_the_loop_stops_it(open_scene: OpenScene) -> None:
    scene = open_scene("redis", broker={"lease_timeout": "2s"})
    (scene.folder / "gated.py").write_text(load_program("page/gated"))
    os.mkfifo(gate := scene.folder / "gate")
    (web,) = scene.start("web", http=HTTP, arguments=["-I", "gated"])
    with dashboard_of(web, scene.folder) as browser:
        (task_id,) = scene.send("gated.blocks", str(gate), task_id="Jo's")
        click(browser, "Show its stack", "#faults")
        click(browser, "Terminate", "#details")
        revoke, kill = map(shlex.split, browser.wait_for(text_of("question-more")).splitlines()[2:4])
        assert revoke == ["greenworker", "control", "revoke", task_id]
        assert int(kill[-1]) in [child.pid for child in psutil.Process(web.pid).children(recursive=True)]
        run(scene.folder, *revoke[1:], "-b", scene.url)
        os.kill(int(kill[-1]), signal.SIGKILL)
        web.wait_for_line(r" ready$", DEADLINE, count=2)
        wait_until(lambda: scene.waiting() == scene.held() == 0, DEADLINE)
        scene.wait_notes(2, *scene.send("work"))


# --- an operator's actions --------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Scene:
    return open_module_scene("redis")


@pytest.fixture(scope="module")
def browser(scene: Scene) -> Iterator[Browser]:
    (web,) = scene.start("web", http=HTTP)
    scene.start("far", worker={"queues": "far"})
    with dashboard_of(web, scene.folder) as browser:
        wait_for_text(browser, "figures", "on 2 nodes")
        yield browser


def center_of(browser: Browser, selector: str) -> tuple[float, float]:
    browser.evaluate(f"document.querySelector({selector!r}).scrollIntoView({{block: 'nearest'}})")
    box = browser.evaluate(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def count_requests(browser: Browser) -> None:
    """Make ``posts`` count the page's commands from now on."""
    browser.evaluate("""{
        window.posts = 0;
        const real = window.realFetch ??= fetch;
        window.fetch = (path, options) => (posts += options?.method === "POST", real(path, options));
    }""")


def test_double_click_acts_only_on_the_chosen_task(scene: Scene, browser: Browser) -> None:
    ids = scene.send("fail", "no stock", count=5)
    scene.wait_notes(5, *ids)
    browser.wait_for("fetch('failed').then(answer => answer.json()).then(answer => answer.groups[0]?.count === 5)")
    go(browser, "errors")
    click(browser, "Tasks of ShopError in tests.fail")
    first = "document.querySelector('#kept-tasks tbody tr')"
    browser.wait_for(f"Boolean({first})")
    count_requests(browser)

    spot = center_of(browser, "#kept-tasks tbody tr:nth-child(2) [aria-label^=Retry]")
    browser.evaluate(f"window.chosen = {first}.nextSibling")
    browser.click_at(*spot)
    browser.wait_for("!chosen.isConnected")
    browser.click_at(*spot, count=2)
    assert browser.evaluate("posts") == 1

    spot = center_of(browser, "#kept-tasks [aria-label^=Drop]")
    browser.evaluate(f"window.chosen = {first}")
    browser.click_at(*spot)
    browser.wait_for("document.getElementById('question').open")
    browser.click_at(*center_of(browser, "#question-yes"), count=2)  # as if it had opened under the pointer
    assert browser.evaluate("document.getElementById('question').open")
    browser.click_at(*center_of(browser, "#question-yes"))
    browser.wait_for("!chosen.isConnected")
    browser.click_at(*spot, count=2)
    assert browser.evaluate("[posts, document.getElementById('question').open]") == [2, False]
    assert len(scene.wait_notes(6, *ids)) == 6


def test_running_task_of_another_node_has_arguments_and_run_time(scene: Scene, browser: Browser) -> None:
    gate = scene.folder / "customer-7"
    scene.wait_notes(1, *scene.send("held", str(gate), queue="far"))
    browser.evaluate("location.hash = 'tasks?state=STARTED'")
    wait_for_list(browser, "customer-7")
    wait_for_text(browser, "found", rf"{node('far')} 1 [\d.]+ m?s")
    picture(browser, "running")
    public = browser.evaluate("fetch('tasks?state=STARTED').then(answer => answer.text())")
    assert "tests.held" in public and "customer-7" not in public
    gate.touch()


def test_mistyped_task_name_is_refused_and_not_stored(scene: Scene, browser: Browser) -> None:
    for name, button in ("tests.wrok", "Pause"), ("tests.dad", "Limit"):
        act_on_task(browser, name, button)
        wait_for_text(browser, "said", f"^Nothing was changed, .* {name}")
    assert not stored_commands(scene.client.settings, 5.0)
    done = run(scene.folder, "control", "max_running", "tests.dad", "1", "-b", scene.url)
    assert done.returncode and "max_running is stored on the broker anyway" in done.stderr


def test_paused_messages_are_counted_and_a_queue_without_a_worker_shows_its_pause(
    scene: Scene, browser: Browser
) -> None:
    act_on_task(browser, "tests.add", "Pause")
    wait_for_text(browser, "said", r"tests.add paused \(2 nodes\)")
    scene.send("add", 1, 2, count=7)
    scene.client.control.pause("night")
    for _ in range(3):
        scene.celery.send_task("tests.work", queue="night")  # Celery's messages have no timestamp
    wait_for_text(browser, "figures", "Delayed 7 ")
    wait_for_text(browser, "queues", r"night paused 3 0 at least \d")
    picture(browser, "paused")
    queues = {queue.name: queue for queue in survey(scene.client).queues}  # what the commands print
    assert queues["night"].paused and queues["celery"].delayed == 7
    click(browser, "Resume night")
    wait_for_text(browser, "queues", "night no consumer 3")


def test_old_figures_show_their_age(browser: Browser) -> None:
    browser.evaluate("""{
        const real = window.realFetch ??= fetch;
        window.fetch = async (path, options) => {
            const answer = await (await real(path, options)).json();
            return Response.json(path === "status" ? {...answer, queues_at: answer.time - 50} : answer);
        };
    }""")
    wait_for_text(browser, "headline-more", "The figures were measured at .*, 50 s ago")
    browser.evaluate("window.fetch = realFetch")


def test_select_all_takes_every_dead_letter(scene: Scene, browser: Browser) -> None:
    scene.send("rejects", count=120)
    wait_until(lambda: scene.waiting("celery.dead") == 120)
    go(browser, "dead")
    click(browser, "Dead letters of celery")
    wait_for_text(browser, "letters", "tests.rejects")
    browser.evaluate("document.querySelector('#letters thead input').click()")
    click(browser, "Delete", "#letters-box")
    click(browser, "Delete", "#question")
    wait_for_text(browser, "said", "^120 messages deleted")


def test_forgetting_the_token_leaves_nothing_that_needed_it(scene: Scene, browser: Browser) -> None:
    scene.send("rejects")
    scene.send("fail", "card 4242")
    go(browser, "dead")
    click(browser, "Dead letters of celery")
    wait_for_text(browser, "letters", "not mine")
    go(browser, "errors")
    wait_for_text(browser, "failures", "card 4242")
    click(browser, "ShopError in tests.fail, Failed")
    wait_for_text(browser, "details-text", "card 4242")
    click(browser, "Close", "#details")
    browser.evaluate("location.hash = 'tasks?key=card%3D4242'")
    browser.wait_for("document.getElementById('found-key').value")
    forget_token(browser)
    wait_for_text(browser, "failures", "ShopError")
    fields = "[...document.querySelectorAll('input')].map(each => each.value)"
    left = browser.evaluate(f"document.body.outerHTML + location.hash + {fields} + JSON.stringify(sessionStorage)")
    assert not re.search(f"card.{{1,3}}4242|not mine|{TOKEN}", left)
