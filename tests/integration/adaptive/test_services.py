"""A worker observes the calls of a Celery project's tasks, and with ``-c auto`` keeps within their services' limits."""

import json
import math
import re
import shlex
import socket
import subprocess
import sys
from importlib.util import find_spec
from subprocess import PIPE
from urllib.request import urlopen

import pytest

from benchmarks.services import SPENT, Service
from greenworker.base.resources import cpu_count
from greenworker.base.tree_memory import TreeMemory
from greenworker.control.diagnosis.model import MIN_BURSTS
from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_versions import install
from tests.support.monitoring import browser
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scheduling.services import Shop, closed_port
from tests.support.servers.agent_sink import open_sink
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import REPOSITORY

# Seconds, where refusals are counted. If waits for a core are a large part of a run, the number of running tasks says
# little about the calls at once, and the limit takes more refusals to find.
SLOW_CALL = 0.5
AUTO = ("-c", "auto", "--children", str(6 * cpu_count()))  # with more children than the tests' services take

places = pytest.mark.parametrize("place", ["green", "child"])
libraries = pytest.mark.parametrize("library", ["urllib", "requests", "thread", "httpx", "async_httpx", "aiohttp"])


@pytest.fixture
def shop(open_scene):
    return Shop(open_scene("redis", results="redis"))


@pytest.fixture(scope="module")
def shared(open_module_scene):
    """A project that has Sentry, which wraps the same libraries.

    Its worker remembers each address, so services use ``free_port``. Unlike the kernel, that does not repeat a port.
    """
    shop = Shop(open_module_scene("redis", results="redis"))
    with open_sink() as sink:
        shop.environ["SINK_DSN"] = f"http://key@127.0.0.1:{sink.server_port}/1"
        sections = {"http": {"listen": "127.0.0.1:0"}, "limit *.newsletter": {"max_running": 50}}
        with shop.worker(*AUTO, **sections) as shop.process:
            yield shop
            assert not re.search("Cannot adapt|Cannot observe|Traceback", shop.process.output)


def refusals(shop, host):
    row = shop.inspect("services")[host]
    assert row["running"] == 0
    return row["refusals"]


@pytest.mark.quick_cases("green", "requests")
@places
@libraries
def test_refusals_are_seen_and_calls_are_unchanged(shared, place, library):
    service = Service(seconds=0)
    with service.running(free_port()) as host:
        url = f"http://{host}/secret?token=secret"
        assert shared.run(f"{place}.fetch", url, library) == [200]
        service.capacity = 0
        assert shared.run(f"{place}.fetch", url, library) == [503]
        assert service.calls == 2
        service.capacity = service.seconds = 10
        assert re.search("Timeout|URLError", shared.run(f"{place}.fetch", url, library, 0.2)[0])
    for scheme in "http", "https":
        assert re.search("Connect|URLError", shared.run(f"{place}.fetch", f"{scheme}://{host}/", library)[0])
    assert refusals(shared, host) == 4
    assert "secret" not in json.dumps(shared.inspect("services"))


@libraries
def test_the_destination_counts_and_not_the_proxy(shared, library):
    with closed_port() as destination:
        with Service(capacity=0).running(free_port()) as proxy:
            assert shared.run("green.fetch", f"http://{destination}/", library, 20, f"http://{proxy}") == [503]
        shared.run("green.fetch", f"https://{destination}/", library, 20, f"http://{proxy}")
    assert refusals(shared, destination) == 2
    assert proxy not in shared.inspect("services")


@pytest.mark.quick_cases("green")
@places
def test_mail_keeps_the_concurrency_of_prefork_unless_max_running_is_set(shared, place):
    server = Service(is_mail=True, seconds=0.2)
    with server.running(free_port()) as host:
        assert all(shared.run(f"{place}.mail", host, count=8 * cpu_count()))
        assert shared.inspect("concurrency")[f"{place}.mail"]["cause"] == "mail"
        assert server.peak == cpu_count()
        shared.run(f"{place}.newsletter", host, count=12 * cpu_count())
        assert server.peak > cpu_count()
        server.capacity = 0
        assert shared.run(f"{place}.newsletter", host) == [False]
    assert refusals(shared, host) == 1


@pytest.mark.quick_cases("green")
@places
def test_names_that_work_under_one_redis_lock_take_turns(shared, place):
    names = [f"{place}.reindex", f"{place}.unindex"]
    for name in names:
        shared.run(name, count=2)
    results = [shared.client.send_task(name, priority=number % 3) for number, name in enumerate(names * 3)]
    assert all(each.get(60) for each in results)
    limits = shared.inspect("concurrency")
    assert [(limits[name]["limit"], limits[name]["cause"]) for name in names] == [(1, "lock")] * 2
    assert "secret" not in json.dumps(limits)


@pytest.mark.full
@places
def test_runs_that_wait_briefly_for_a_long_lock_skip_their_work(shop, place):
    with shop.worker("--min-concurrency", "2"):
        assert shop.run(f"{place}.refresh") == [True]
        assert shop.inspect("concurrency")[f"{place}.refresh"]["cause"] != "lock"
        assert sum(shop.run(f"{place}.refresh", count=20)) < 10


@pytest.mark.packages
@pytest.mark.parametrize("library", ["paramiko", "asyncssh"])
def test_ssh_logins_keep_the_concurrency_of_prefork(shop, library):
    packages = str(install("ssh", ["paramiko", "asyncssh>=2.26"], timeout=300.0))
    if find_spec(library) is None:  # test_library_versions.py brings its own
        shop.environ["PYTHONPATH"] = f"{packages}:{REPOSITORY}"
    port = free_port()
    command = [sys.executable, "-c", load_program("services/ssh_server"), str(port)]
    with subprocess.Popen(command, env={"PYTHONPATH": packages}, stdin=PIPE, stdout=PIPE) as server, shop.worker(*AUTO):
        assert server.stdout.readline() == b"ready\n"
        proxy = shlex.join([sys.executable, "-S", "-c", load_program("services/tcp_relay"), str(port)])
        for name in "green.log_in", "child.log_in":
            if library == "paramiko":
                shop.run(name, library, port, proxy, count=4)
                assert shop.inspect("concurrency")[name]["cause"] != "ssh", "the host behind a proxy is unknown"
            shop.run(name, library, port, count=60)
            row = shop.inspect("concurrency")[name]
            assert (row["limit"], row["cause"]) == (cpu_count(), "ssh")
        assert shop.inspect("isolation")["shared_state"] == []


@pytest.mark.quick_cases("green")
@places
def test_a_spent_quota_pauses_the_task_and_spares_its_retries(shared, place):
    service = Service(seconds=0.5, quota=30 * cpu_count(), quota_period=3_600)
    with service.running(free_port()) as host:
        results = [shared.client.send_task(f"{place}.sync", [host]) for _ in range(service.quota + 30)]
        shared.process.wait_for_line(f"This worker has spent the quota of {host}", 60)
        assert shared.inspect("concurrency")[f"{place}.sync"]["limit"] == 0
        service.quota = math.inf
        assert all(each.get(60) for each in results)


@pytest.mark.quick_cases("green")
@places
def test_one_accounts_refusals_set_no_limit_for_the_others(shared, place):
    with Service(seconds=0).running(free_port()) as host:
        assert all(shared.run(f"{place}.ask", host, "healthy", count=5))
        assert not any(shared.run(f"{place}.ask", host, SPENT, count=15))
        assert shared.inspect("services")[host]["limit"] is None
        assert all(shared.run(f"{place}.ask", host, "healthy", count=5))


@pytest.mark.quick_cases("green")
@places
def test_a_streamed_answer_earns_concurrency_before_its_run_ends(shared, place, tmp_path):
    service = Service(seconds=0, content_type="text/event-stream; charset=utf-8")
    with service.running(free_port()) as host:
        arguments = [host, str(tmp_path / "end")]
        results = [shared.client.send_task(f"{place}.stream", arguments) for _ in range(2 * cpu_count() + 1)]
        wait_until(lambda: service.calls == len(results), 50)  # without it, that would take a minute
        (tmp_path / "end").touch()
        assert [each.get(60) for each in results] == [None] * len(results)


@pytest.mark.full
def test_doctor_suggests_a_breaker_for_a_service_that_is_down(shared):
    with Service(capacity=0).running(free_port()) as host:
        assert not any(shared.run("green.notify", host, count=25))
    findings = json.loads(shared.command("doctor", "--json").stdout)["findings"]
    (finding,) = (each for each in findings if each["subject"] == host and each["kind"] == "service_down")
    assert finding["fix"].endswith("[limit green.notify]\npause_after = 5 failures in 1m")


@pytest.mark.environment("arguments")
@pytest.mark.parametrize(
    ("place", "arguments"),
    [
        ("green", []),
        *(pytest.param(*each, marks=pytest.mark.full) for each in [("child", []), ("green", ["-P", "eventlet"])]),
    ],
)
def test_min_concurrency_runs_without_any_success_and_overrides_the_project(shop, place, arguments):
    shop.environ["WORKER_CONCURRENCY"] = "1"
    count = cpu_count() + 9
    service = Service(seconds=100)
    with shop.worker("--min-concurrency", str(count), *arguments), service.running(free_port()) as host:
        for _ in range(2 * count):
            shop.client.send_task(f"{place}.notify", [host])
        wait_until(lambda: service.serving >= count)
        row = shop.inspect("concurrency")[f"{place}.notify"]
        assert row["running"] == row["limit"] == count


@pytest.mark.quick_cases("green")
@places
@pytest.mark.parametrize("how", ["log", "retry"])
def test_swallowed_failures_earn_no_concurrency(shared, place, how):
    task = f"{place}.swallow_{how}"
    shared.run(task, how, count=8)
    assert shared.inspect("concurrency")[task]["limit"] == cpu_count()
    shared.run(task, None, count=8 * cpu_count())
    assert shared.inspect("concurrency")[task]["limit"] > cpu_count()


def test_a_call_that_asyncio_cancels_earns_no_concurrency(shared):
    shared.run("green.swallow_cancel", "cancel", count=8)
    assert shared.inspect("concurrency")["green.swallow_cancel"]["limit"] == cpu_count()


@pytest.mark.full
@pytest.mark.timeout(240)  # three commands and a browser, one after the other
def test_the_operator_sees_the_service_and_a_section_that_protects_it(shared, request):
    with Service(capacity=3 * cpu_count()).running(free_port()) as host:
        lost = 0
        for _ in range(20):  # after only one burst of refusals, doctor advises no limit
            lost += shared.run("green.alert", host, count=40 * cpu_count()).count(False)
            if shared.inspect("vitals")["swallowed"].get(host, {}).get("bursts", 0) >= MIN_BURSTS:
                break
    assert re.search(rf"{host} +green.alert ", shared.command("inspect", "services").stdout)
    (finding,) = (
        each for each in json.loads(shared.command("doctor", "--json").stdout)["findings"] if each["subject"] == host
    )
    assert finding["text"].startswith(f"{lost} run(s) of green.alert succeeded although their call to {host} failed")
    section = finding["fix"].partition("\n")[2]
    assert int(re.match(rf"\[host {host}\]\nmax_running = (\d+)", section)[1]) <= 3 * cpu_count()
    (shared.scene.folder / "fix.ini").write_text(section)
    assert shared.command("check-config", "-C", "fix.ini", "--import").returncode == 0

    url = re.search(r"http://[\d.:]+", shared.process.wait_for_line("Serving HTTP at"))[0]

    def metrics():
        with urlopen(f"{url}/metrics", timeout=20) as response:
            return response.read().decode()

    wait_until(lambda: f'greenworker_service_concurrency_limit{{host="{host}"}}' in metrics())
    skip_or_fail(request, browser.missing())
    with browser.Browser(shared.scene.folder / "browser") as page:
        page.open(f"{url}/#services")
        page.wait_for(f"document.getElementById('services-view').innerText.includes('{host}')")


@pytest.mark.parametrize("place", ["green", pytest.param("child", marks=pytest.mark.full)])
def test_a_limit_costs_a_few_calls_and_ends_with_the_worker(shop, place):
    seconds = SLOW_CALL if place == "green" else 3 * SLOW_CALL  # a new child also has to start
    service = Service(seconds=seconds, capacity=3 * cpu_count())
    with service.running(free_port()) as host:
        with shop.worker(*AUTO) as worker:
            refused = shop.run(f"{place}.notify", host, count=50 * cpu_count()).count(False)
            assert 0 < refused <= 6 * cpu_count()
            assert shop.inspect("services")[host]["limit"] is not None
            assert worker.stop() == 0
        with shop.worker(*AUTO):
            shop.run(f"{place}.alert", host)
            assert shop.inspect("services")[host]["limit"] is None


@pytest.mark.full
def test_two_workers_share_a_small_service(shop):
    with (
        Service(seconds=SLOW_CALL, capacity=8 * cpu_count()).running(free_port()) as host,
        shop.worker(*AUTO),
        shop.worker(*AUTO, name="second"),
    ):
        refused = shop.run("green.notify", host, count=1_000).count(False)
        assert refused < 30


@pytest.mark.full
def test_the_own_app_has_the_same_rules_with_auto(open_scene):
    scene = open_scene("sqlite", app="own:app", results=True, worker={"concurrency": "auto"})
    (scene.folder / "own.py").write_text(load_program("services/own"))
    with Service(capacity=0).running(free_port()) as host, scene.worker():
        assert [scene.outcome(each) for each in scene.send("poll", count=12)] == [None] * 12
        assert scene.run("fetch", f"http://{host}/") == 503
        inspect = scene.client.control.inspect(f"worker@{socket.gethostname()}", 20.0)
        assert inspect.concurrency()["tests.poll"]["limit"] == cpu_count()
        assert inspect.services()[host]["refusals"] == 1


@pytest.mark.full
def test_an_explicit_concurrency_observes_but_does_not_limit(shop):
    service = Service(capacity=5, seconds=0.5)
    with service.running(free_port()) as host, shop.worker("-c", "50"):
        lost = shop.run("green.notify", host, count=50).count(False)
        assert refusals(shop, host) == lost > 20
        assert shop.inspect("services")[host]["limit"] is None


@pytest.mark.full
def test_observation_can_be_turned_off(shop):
    with Service(capacity=0).running(free_port()) as host, shop.worker(worker={"observe_calls": "no"}):
        assert shop.run("green.notify", host) + shop.run("child.notify", host) == [False, False]
        assert shop.inspect("services") == {}


@pytest.mark.full
@pytest.mark.parametrize(("place", "arguments"), [("green", []), ("child", []), ("green", ["--processes", "2"])])
def test_subprocesses_stay_within_the_memory_budget(shop, place, arguments):
    budget = 300 + 100 * cpu_count()
    with shop.worker(*AUTO, *arguments, worker={"memory_budget": f"{budget}MiB"}) as worker:
        results = [shop.client.send_task(f"{place}.convert") for _ in range(60 * cpu_count())]
        memory = TreeMemory(worker.pid)
        used = []
        wait_until(lambda: used.append(memory.measure() >> 20) or all(each.ready() for each in results), 100)
        assert 0.6 * budget < max(used) < 1.1 * budget
