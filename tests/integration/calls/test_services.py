"""A worker observes the calls of a Celery project's tasks, and counts them for each host."""

import json
import re
import socket
from urllib.request import urlopen

import pytest

from greenworker.base.resources import cpu_count
from greenworker.control.diagnosis.model import MIN_BURSTS
from greenworker.execution.scheduling.sampling import WATCHED_RUNS
from tests.conftest import skip_or_fail
from tests.support.monitoring import browser
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scheduling.services import Shop, closed_port
from tests.support.servers.agent_sink import open_sink
from tests.support.servers.limited_service import Service
from tests.support.servers.rabbitmq import free_port

MANY_SLOTS = ("-c", "1000", "--children", str(cpu_count()))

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
        with shop.worker(*MANY_SLOTS, http={"listen": "127.0.0.1:0"}) as shop.process:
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


@pytest.mark.full
def test_the_calls_that_a_child_holds_back_are_counted_and_a_long_one_is_shown(shared):
    service = Service(seconds=0)
    with service.running(free_port()) as host:
        count = 3 * WATCHED_RUNS
        assert all(shared.run("child.report", host, count=count))
        assert shared.inspect("services")[host]["calls_per_minute"] == pytest.approx(count, abs=2)
    slow = Service(seconds=8)
    with slow.running(free_port()) as host:
        result = shared.scene.celery.send_task("child.report", [host])
        wait_until(lambda: shared.inspect("services").get(host, {}).get("running") == 1)
        assert shared.scene.outcome(result.id)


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
def test_a_mail_servers_refusals_are_counted(shared, place):
    server = Service(is_mail=True, seconds=0)
    with server.running(free_port()) as host:
        assert shared.run(f"{place}.mail", host) == [True]
        server.capacity = 0
        assert shared.run(f"{place}.mail", host) == [False]
    assert refusals(shared, host) == 1


@pytest.mark.full
def test_doctor_suggests_a_breaker_for_a_service_that_is_down(shared):
    with Service(capacity=0).running(free_port()) as host:
        assert not any(shared.run("green.notify", host, count=25))
    findings = json.loads(shared.command("doctor", "--json").stdout)["findings"]
    (finding,) = (each for each in findings if each["subject"] == host and each["kind"] == "service_down")
    assert finding["fix"].endswith("[limit green.notify]\npause_after = 5 failures in 1m")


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

    wait_until(lambda: f'greenworker_service_refusals_per_minute{{host="{host}"}}' in metrics())
    skip_or_fail(request, browser.missing())
    with browser.Browser(shared.scene.folder / "browser") as page:
        page.open(f"{url}/#services")
        page.wait_for(f"document.getElementById('services-view').innerText.includes('{host}')")


@pytest.mark.full
def test_the_own_apps_calls_are_counted_too(open_scene):
    scene = open_scene("sqlite", app="own:app", results=True)
    (scene.folder / "own.py").write_text(load_program("services/own"))
    with Service(capacity=0).running(free_port()) as host, scene.worker():
        assert scene.run("fetch", f"http://{host}/") == 503
        inspect = scene.client.control.inspect(f"worker@{socket.gethostname()}", 20.0)
        assert inspect.services()[host]["refusals"] == 1


@pytest.mark.full
def test_refusals_are_counted_and_set_no_limit(shop):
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
