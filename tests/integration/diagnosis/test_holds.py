"""The worker says when its own caution holds a backlog, and following its advice lifts the hold."""

import json
import re
import shlex
import time

import pytest

from benchmarks.services import Service
from greenworker.base.resources import cpu_count
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.dashboard import text_of
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.redis_server import RedisServer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

EMAIL = "Send Email [eu]*"
HOLD = r"are in progress, because "


@pytest.fixture
def shop(redis_url, tmp_path_factory, open_scene):
    with RedisServer(tmp_path_factory.mktemp("redis")) as server:
        shop = Shop(open_scene("redis", url=server.url()), "celery")
        (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/holds"))
        yield shop
        shop.scene.close()


def start(shop, *arguments, **sections):
    options = {"app": "shop:app", "environ": shop.environ, "arguments": ["-n", NODE, *arguments]}
    return shop.scene.start("worker", **options, **sections)[0]


def send(shop, task, host, count):
    for number in range(count):
        shop.scene.client.send_task(task, (host, number))


def held(shop, because):
    """Wait until the doctor has a finding with these words, and return it."""

    def find():
        report = json.loads(shop.run_with_workers("doctor", "--json", "--timeout", "3s").stdout)
        return [each for each in report["findings"] if each["kind"] == "held" and re.search(because, each["text"])]

    return wait_for_value(find)[0]


def flags_of(finding):
    (line,) = re.findall(r"^-.*", finding["fix"], re.MULTILINE)
    return shlex.split(line)


def restart(shop, worker, service, *arguments):
    worker.kill()
    shop.run("purge", "--force")
    wait_until(lambda: not service.serving, 60.0)
    service.peak = 0
    return start(shop, *arguments)


def test_a_new_user_hears_of_the_examination_and_can_skip_it(shop):
    service = Service(seconds=20)
    with service.running() as host:
        worker = start(shop)
        send(shop, "shop.ask", host, 100)
        with speed.within(15, "seconds until the warning"):
            logged = json.loads(worker.wait_for_line(HOLD))["message"]
        waiting, running = map(int, re.match(r"(\d+) task.* wait.*, and only (\d+) run", logged).groups())
        assert running == cpu_count()
        assert 50 < waiting <= 100  # some may have been on their way between the broker and the worker
        finding = held(shop, "its runs share no data")
        assert flags_of(finding) == ["--thread-safe", "-c", "100"]
        assert "\n--thread-safe -c 100\n" in logged

        shop.environ["COLUMNS"] = "80"
        report = shop.run_with_workers("doctor", "--timeout", "3s", "--write", "next.ini").stdout
        assert re.match(r"\d+ task.* wait", report)
        assert "too early to say" in report
        assert "no file was written" in report
        assert "restart the worker in" not in report
        assert not (shop.scene.folder / "next.ini").exists()
        assert worker.output.count("until it has checked") == 1

        restart(shop, worker, service, *flags_of(finding))
        send(shop, "shop.ask", host, 100)
        wait_until(lambda: service.peak == 100, 60.0, state=lambda: service.peak)
        assert len(shop.scene.client.control.inspect(NODE, 20.0).isolation()["children"]) <= 1


@pytest.mark.parametrize(
    ("task", "seconds", "count", "arguments", "because"),
    [
        ("ask", 15, 40, ["--thread-safe"], "allows one more for each run that succeeds"),
        ("charge", 0.5, 600, [], "overwrite shared state"),
        ("ask", 1, 600, ["--isolation", "process"], "each needs a child process .isolation = process"),
        ("sync", 0.3, 400, ["--thread-safe"], "under one Redis lock"),
        ("export", 2, 600, ["--thread-safe", "--worker-memory-budget", "250MiB"], "memory budget of 250 MiB"),
        ("book", 2, 400, ["--thread-safe", "-c", "50", "--worker-database-connections", "4"], "database connections"),
    ],
    ids=["growth", "bar", "process", "lock", "memory", "connections"],
)
def test_the_advised_flags_let_more_run_at_once(shop, request, *, task, seconds, count, arguments, because):
    if task == "book":
        shop.environ["DATABASE"] = request.getfixturevalue("postgresql_session").url()
    service = Service(seconds=seconds)

    def running():
        return len(shop.scene.client.control.inspect(NODE, 20.0).active())

    with service.running() as host:
        worker = start(shop, *arguments)
        send(shop, f"shop.{task}", host, count)
        worker.wait_for_line(f"{HOLD}.*{because}", 60.0)
        finding = held(shop, because)
        before = max(service.peak if task != "charge" else 0, int(re.search(r"only (\d+) run", finding["text"])[1]))

        restart(shop, worker, service, *arguments, *flags_of(finding))
        send(shop, f"shop.{task}", host, count)
        wait_until(lambda: running() >= 1.5 * before, 60.0, state=lambda: (running(), finding))
        if "--min-concurrency" in flags_of(finding):  # which promises a number
            wait_until(lambda: service.peak >= min(count, int(flags_of(finding)[-1])), state=lambda: service.peak)


def test_the_mail_limit_is_named_and_its_section_works_for_any_name(shop):
    service = Service(seconds=0.5, is_mail=True)
    with service.running() as host:
        worker = start(shop)
        send(shop, EMAIL, host, 1_000)
        finding = held(shop, f"how many connections {host} accepts")
        wait_until(lambda: service.calls > 20, 60.0)
        report = shop.run_with_workers("doctor", "--timeout", "3s", "--write", "next.ini").stdout
        assert f"but each worker lets only {cpu_count()} connect to {host}" in " ".join(report.split())
        assert "everything is a comment" in report
        assert service.peak <= cpu_count()

        section = finding["fix"].split("\n")[1:3]
        written = (shop.scene.folder / "next.ini").read_text()
        for line in section:
            assert f"\n# {line}\n" in written
            written = written.replace(f"# {line}", line)
        (shop.scene.folder / "next.ini").write_text(written)
        restart(shop, worker, service, "-C", "next.ini")
        send(shop, EMAIL, host, 1_000)
        wait_until(lambda: service.peak == int(section[1].split()[-1]), 60.0, state=lambda: service.peak)

        send(shop, "Send Email [eu] digest", "127.0.0.1:1", 1)
        facts = shop.scene.client.control.inspect(NODE, 20.0).deployment_facts()
        assert facts["tasks"]["Send Email [eu] digest"]["sections"]["limit"] is None
        for command in "pause_task", "resume_task":
            done = shop.run("control", command, EMAIL, "--timeout", "10s")
            assert done.returncode == 0, done.stdout + done.stderr


def test_the_mail_limit_is_named_before_the_concurrency_becomes_automatic(shop):
    service = Service(seconds=0.2, is_mail=True)
    with service.running() as host:
        start(shop, "--isolation", "process", "-c", "2")
        send(shop, EMAIL, host, 60)
        wait_until(lambda: service.calls >= 40, 90.0)
        report = shop.run_with_workers("doctor", "--timeout", "3s", "--write", "next.ini").stdout
    sentences = " ".join(report.split())
    assert f"but each worker lets only 2 connect to {host} unless it has a max_running" in sentences
    assert "At present, a fixed concurrency lets a worker process run only 2 tasks at once." in sentences
    assert "Each worker runs only 2 at once" in (shop.scene.folder / "next.ini").read_text()


def test_a_brief_lock_before_a_slow_mail_does_not_limit_the_task_to_one_run(shop):
    service = Service(seconds=0.2, is_mail=True)
    with service.running() as host:
        start(shop)
        send(shop, "shop.count_and_mail", host, 40)
        wait_until(lambda: service.calls >= 30, 90.0)
        report = json.loads(shop.run_with_workers("doctor", "--json", "--timeout", "3s").stdout)
    assert report["tasks"]["shop.count_and_mail"]["locks"]
    assert not [each for each in report["findings"] if each["check"] == "locks"]


def test_without_a_limit_store_the_advice_on_mail_is_a_flag(open_scene):
    shop = Shop(open_scene("rabbitmq"), "celery")
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/holds"))
    service = Service(seconds=0.5, is_mail=True)
    with service.running() as host:
        worker = start(shop, "--thread-safe")
        send(shop, EMAIL, host, 500)
        flags = flags_of(held(shop, "how many connections"))
        restart(shop, worker, service, "--thread-safe", *flags)
        send(shop, EMAIL, host, 500)
        wait_until(lambda: service.peak == int(flags[-1]), 60.0, state=lambda: service.peak)


def test_tasks_that_compute_or_wait_for_a_setting_are_no_finding(shop):
    with Service(seconds=1).running() as host:
        worker = start(shop, **{"limit shop.ask": {"max_running": 1}, "task shop.compute": {"time_limit": "8s"}})
        send(shop, "shop.ask", host, 30)
        send(shop, "shop.compute", host, 3 * cpu_count())
        worker.wait_for_line(r"time limit .* exceeded for shop.compute", 60.0)
        assert HOLD not in worker.output


def test_long_tasks_that_queue_are_examined_however_few_they_are(shop):
    with Service(seconds=6).running() as host:
        worker = start(shop, "-c", "2")
        send(shop, "shop.ask", host, 8)
        worker.wait_for_line("shop.ask goes green: no shared state was found", 60.0)


def test_the_overview_shows_the_hold_and_agrees_with_the_banner(shop, request):
    skip_or_fail(request, browser_support.missing())
    with Service(seconds=120).running() as host, browser_support.Browser(shop.scene.folder / "browser") as browser:
        worker = start(shop, http={"listen": "127.0.0.1:0"})
        browser.open(re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0])
        sent_at = time.monotonic()
        send(shop, "shop.ask", host, cpu_count() + 3)
        browser.wait_for(f"{text_of('faults')}.includes('--thread-safe')", 60.0)
        speed.at_most(time.monotonic() - sent_at, 15, "seconds until the finding")
        browser.wait_for("document.querySelector('[data-of=waiting]').textContent === '3'")
        assert "token" not in browser.evaluate("document.body.innerText")

        usual, most = re.search(r"up to (\d+) process.*up to (\d+) if", worker.output).groups()
        assert f"up to {usual} ({most} if" in browser.evaluate(text_of("isolated-note"))
        assert f"{usual}, or {most} if" in shop.run_with_workers("inspect", "isolation", "--timeout", "3s").stdout
        assert "celery." not in browser.evaluate(text_of("isolated"))
        browser.picture(shop.scene.folder / "overview.png", 1200, "light")
