"""The worker says when a default holds back a backlog of waiting tasks, and following its advice lifts the hold."""

import json
import re
import shlex
import time

import pytest

from greenworker.base.resources import cpu_count
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.execution.advice import sections_of
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.dashboard import go, text_of
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.limited_service import Service
from tests.support.servers.redis_server import RedisServer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

HOLD = "mostly waits, but a worker process runs only"
SOON = 2  # seconds until the warning, in most tests
CORES = cpu_count()


@pytest.fixture
def shop(redis_url, tmp_path_factory, open_scene):
    with RedisServer(tmp_path_factory.mktemp("redis")) as server:
        shop = Shop(open_scene("redis", url=server.url()), "celery")
        shop.environ["REPORT_AFTER"] = str(SOON)
        (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/holds"))
        yield shop
        shop.scene.close()


def start(shop, *arguments, **sections):
    options = {
        "app": "shop:app",
        "environ": shop.environ,
        "arguments": ["-n", NODE, "--log-format", "json", *arguments],
    }
    return shop.scene.start("worker", **options, **sections)[0]


def send(shop, task, host, count):
    for number in range(count):
        shop.scene.client.send_task(task, (host, number))


def inspect(shop):
    return shop.scene.client.control.inspect(NODE, 20.0)


def doctor(shop):
    return json.loads(shop.run_with_workers("doctor", "--json", "--timeout", "3s").stdout)


def held(shop):
    """Wait until the doctor reports a hold, and return that only finding."""
    (finding,) = wait_for_value(lambda: [each for each in doctor(shop)["findings"] if each["kind"] == "held"])
    return finding


def warning(worker):
    """Wait for the warning, and return its text and its fix, having checked the gain that it promises."""
    line = json.loads(worker.wait_for_line(HOLD, 90.0))
    assert line["level"].upper() == "WARNING"
    text, _, fix = line["message"].partition(". Fix: ")
    running, backlog, per_core, gain = (int(each.replace(",", "")) for each in re.findall(r"\d[\d,]*", text))
    assert running == CORES
    assert backlog > 0
    assert gain == round(per_core / running) >= 2
    return text, fix


def pids(worker, task):
    """Return the processes in which a task has succeeded, which it returns."""
    return {int(each) for each in re.findall(rf"{task}\[\S+ succeeded in \S+ \(?(\d+)", worker.output)}


def wait_for_runs(worker, task, count):
    worker.wait_for_line(rf"{task}\[\S+ succeeded", 120.0, count=count)


def restart(shop, worker, service, *arguments):
    worker.kill()
    shop.scene.client.control.purge()
    wait_until(lambda: not service.serving, 60.0)
    service.peak = 0
    return start(shop, *arguments)


def test_a_prefork_project_goes_from_the_warning_through_the_doctors_file_to_green_threads(shop):
    del shop.environ["REPORT_AFTER"]
    service, payments = Service(seconds=0.5), Service(seconds=0.5)
    with service.running() as host, payments.running() as payments_host:
        worker = start(shop)
        send(shop, "shop.charge", payments_host, 12)
        wait_for_runs(worker, "shop.charge", 12)
        sent_at = time.monotonic()
        send(shop, "shop.ask", host, 300 * CORES)
        text, fix = warning(worker)
        delay = time.monotonic() - sent_at
        assert delay >= 20
        speed.at_most(delay, 30, "seconds until the warning")
        assert text.startswith(f"Task shop.ask {HOLD} {CORES} at once, because each has a child process to itself")
        finding = held(shop)
        assert (finding["level"], finding["subject"]) == ("warning", "shop.ask")
        assert finding["fix"].endswith("\ngreenworker doctor -A shop:app --write next.ini")

        command = shlex.split(fix.partition("how to check both: greenworker ")[2])
        report = shop.run_with_workers(*command, "--timeout", "3s").stdout
        written = (shop.scene.folder / "next.ini").read_text()
        assert re.findall(r"^\[task .*", written, re.MULTILINE) == ["[task shop.ask]", "[task shop.charge]"]
        assert "you vouch" in written
        assert sections_of(written) == {}
        assert worker.output.count(HOLD) == 1
        assert service.peak == CORES
        assert worker.pid not in pids(worker, "shop.ask")

        # The owner has read both tasks, and vouches only for the first.
        vouched = re.sub(r"(?m)^#(?=concurrency|children)", "", written).replace("#isolation", "isolation", 1)
        (shop.scene.folder / "next.ini").write_text(vouched)
        (printed,) = re.findall(r"^\s*greenworker worker (.*)", report, re.MULTILINE)
        worker = restart(shop, worker, service, *shlex.split(printed))
        send(shop, "shop.ask", host, 300 * CORES)
        wait_until(lambda: service.peak >= 10 * CORES, 60.0, state=lambda: service.peak)
        payments.peak = 0
        send(shop, "shop.charge", payments_host, 10 * CORES)
        wait_for_runs(worker, "shop.charge", 10 * CORES)
    assert pids(worker, "shop.ask") == {worker.pid}
    assert worker.pid not in pids(worker, "shop.charge")
    assert len(pids(worker, "shop.charge")) == payments.peak == inspect(shop).isolation()["max_children"] == CORES
    assert HOLD not in worker.output


def test_a_gevent_project_hears_once_of_the_flag_that_lets_more_run(shop):
    service = Service(seconds=1)
    with service.running() as host:
        worker = start(shop, "-P", "gevent")
        sent_at = time.monotonic()
        send(shop, "shop.ask", host, 100 * CORES)
        text, fix = warning(worker)
        assert time.monotonic() - sent_at >= SOON
        assert "because the concurrency is Celery's default" in text
        flag = re.match(r"if your services take (\d+) calls at once, restart the worker with (-c \1)\. To check", fix)
        assert re.search(r"restart the worker with -c \d+\.", held(shop)["fix"])
        wait_for_runs(worker, "shop.ask", service.calls + 7 * CORES)  # so the worker has looked again
        assert worker.output.count(HOLD) == 1
        assert service.peak == CORES

        service.seconds = 5
        restart(shop, worker, service, "-P", "gevent", *flag[2].split())
        send(shop, "shop.ask", host, 2 * int(flag[1]))
        wait_until(lambda: service.peak == int(flag[1]), 60.0, state=lambda: service.peak)


def test_more_slots_for_a_green_task_come_with_the_children_that_the_others_have_now(shop):
    with Service(seconds=1).running() as host:
        worker = start(shop, **{"task shop.ask": {"isolation": "green"}})
        send(shop, "shop.ask", host, 100 * CORES)
        _, fix = warning(worker)
    assert re.search(rf"restart the worker with -c \d+ --children {CORES}\.", fix)


def test_tasks_that_share_the_default_children_get_the_gain_that_the_warning_names(shop):
    def send_both(host):
        for _ in range(100 * CORES):
            send(shop, "shop.ask", host, 1)
            send(shop, "shop.charge", host, 1)

    service = Service(seconds=1)
    with service.running() as host:
        worker = start(shop, "--isolation", "process")
        send_both(host)
        text, fix = warning(worker)
        gain = int(re.search(r"up to (\d+) times as fast", text)[1])
        assert fix.startswith(f"if your services take {gain * CORES} calls at once, and the machine has the memory")
        assert service.peak == CORES

        restart(shop, worker, service, "--isolation", "process", *re.search(r"--children \d+", fix)[0].split())
        send_both(host)
        wait_until(lambda: service.peak == gain * CORES, 60.0, state=lambda: service.peak)


@pytest.mark.parametrize(
    ("task", "arguments", "sections"),
    [
        ("shop.compute", [], {}),
        ("shop.ask", [], {"limit shop.ask": {"max_running": 1}}),
        ("shop.ask", ["--isolation", "process", "-c", str(CORES)], {}),
        ("shop.ask", ["-P", "gevent", "-c", str(CORES)], {}),
    ],
    ids=["computing", "limit", "chosen children", "chosen slots"],
)
def test_a_backlog_that_no_default_holds_is_no_finding(shop, task, arguments, sections):
    with Service(seconds=0.3).running() as host:
        worker = start(shop, *arguments, **sections)
        send(shop, task, host, 200 * CORES)
        wait_for_runs(worker, task, 20 * (1 if sections else CORES))  # which takes several times SOON
        assert worker.output.count(" succeeded in ") < 150 * CORES, "there is still a backlog"
        assert inspect(shop).vitals()["holds"] == []
    assert HOLD not in worker.output


def test_the_dashboard_shows_the_hold_and_agrees_with_the_banner(shop, request):
    skip_or_fail(request, browser_support.missing())
    with Service(seconds=0.5).running() as host, browser_support.Browser(shop.scene.folder / "browser") as browser:
        worker = start(shop, http={"listen": "127.0.0.1:0"})
        browser.open(re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0])
        send(shop, "shop.ask", host, 300 * CORES)
        browser.wait_for(f"{text_of('faults')}.includes('--write next.ini')", 60.0)
        assert "token" not in browser.evaluate("document.body.innerText")

        assert f"up to {CORES} process(es), for all tasks" in worker.output
        go(browser, "worker")
        browser.wait_for(f"{text_of('isolated-note')}.includes('{CORES} busy of up to {CORES},')")
        places = browser.evaluate(text_of("isolated"))
        assert re.search(r"shop.ask\s+children\s+the project was written for prefork", places)
        assert "celery." not in places


@pytest.mark.parametrize("arguments", [(), ("-P", "gevent")], ids=["children", "slots"])
def test_the_warning_counts_the_tasks_of_other_names_that_run_meanwhile(shop, arguments):
    with Service(seconds=0.5).running() as host:
        worker = start(shop, *arguments)
        for _ in range(100):
            send(shop, "shop.ask", host, 1)
            send(shop, "shop.charge", host, CORES)
        assert f"{HOLD} {CORES} at once" in worker.wait_for_line(f"shop.ask {HOLD}", 90.0)
