"""Retry policy, time limits, shared and keyed limits and circuit breakers from the INI file, with real workers."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

from greenworker.app.services import limit_store
from greenworker.broker.limits.store import ANY_AGE
from greenworker.errors import EXIT_CONFIG, EXIT_OK
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.monitoring import browser as browser_support
from tests.support.monitoring.browser import Browser
from tests.support.polling import wait_until
from tests.support.repository.released import RELEASES, released
from tests.support.scene import BROKERS
from tests.support.scheduling.limited_services import HTTP_ERRORS, MODULE, SECTIONS, Services, open_services
from tests.support.scheduling.limits import peak_concurrency
from tests.support.tiers import quick_only
from tests.support.worker import REPOSITORY, run, write_ini

CASES = [(broker, app, where) for broker in BROKERS for app in ("celery", "app") for where in ("green", "process")]


@pytest.fixture(scope="module", params=quick_only([" ".join(case) for case in CASES], "redis celery green"))
def scene(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    broker, app, isolation = request.param.split()
    with open_services(tmp_path_factory.mktemp("services"), request, broker, app) as scene:
        children = {"children": 4} if isolation == "process" else {}
        scene.start("worker", task={"isolation": isolation}, worker={"concurrency": 10, **children}, **SECTIONS)
        yield scene


@pytest.mark.parametrize("task", ["plain", "other", "coded"])
def test_ini_retry_policy_overrides_code(scene: Services, task: str) -> None:
    account = f"retry-{task}"
    scene.down(account).touch()
    (task_id,) = scene.send(f"retry.{task}", account)
    scene.ended(account, 3)
    scene.workers[0].wait_for_line(rf"{task_id}\] (raised|failed)")
    assert len(scene.starts(account)) == 3


def test_ini_time_limit_overrides_limit_copied_by_sender(scene: Services) -> None:
    (task_id,) = scene.send("time.coded", "slow", 600, time_limit=600)
    scene.workers[0].wait_for_line(rf"(?i){task_id}.*time ?limit|time limit.*{task_id}")


def test_max_running_per_argument_by_position_or_keyword(scene: Services) -> None:
    scene.send("running.other", "pair", 0.1, count=4)
    scene.send("running.other", kwargs={"account": "pair", "seconds": 0.1}, count=4)
    scene.ended("pair", 8)
    assert peak_concurrency(scene.lines("pair")) <= 2


def test_max_running_in_the_decorator(scene: Services) -> None:
    scene.send("free.limited", "decorated", 0.1, count=6)
    scene.ended("decorated", 6)
    assert peak_concurrency(scene.lines("decorated")) <= 2


def test_shared_max_running_is_one_budget(scene: Services) -> None:
    for _ in range(4):
        scene.send("shared.plain", "together", 0.1)
        scene.send("shared.other", "together", 0.1)
    scene.ended("together", 8)
    assert peak_concurrency(scene.lines("together")) <= 2


def test_a_shared_rate_without_a_key_has_one_burst(scene: Services) -> None:
    scene.send("burst.plain", "burst", count=2)
    scene.send("burst.other", "burst", count=3)
    scene.ended("burst", 3)
    scene.pass_through()
    assert len(scene.starts("burst")) == 3


def test_backlog_of_one_key_waits_on_broker_and_delays_no_other_key(scene: Services) -> None:
    scene.send("rate.plain", "busy", count=2)
    *_, last = scene.send("rate.other", kwargs={"account": "busy"}, count=198)
    scene.send("rate.plain", "quiet")
    scene.ended("quiet", 1)
    wait_until(lambda: scene.set_aside("rate") == 197, state=lambda: scene.set_aside("rate"))
    assert len(scene.ended("busy", 3)) == 3
    found = json.loads(scene.command("task", last, "--json", "-t", "0.3"))
    assert (found["state"], found["limit"]) == ("SCHEDULED", "tests.rate.* per argument account")


def test_breaker_holds_tasks_of_one_key_until_probe_succeeds(scene: Services) -> None:
    scene.down("dead").touch()
    scene.send("pause.plain", "dead", 0.02, count=60)
    scene.send("pause.plain", "alive", count=20)
    scene.ended("alive", 20)
    scene.workers[0].wait_for_line("breaker of tests.pause.plain for dead is open for 1s, after ConnectionRef", count=2)
    scene.down("dead").unlink()
    failed = [line for line in scene.ended("dead", 60) if line["error"]]
    assert 5 <= len(failed) <= 4 + 10 + 3
    scene.workers[0].wait_for_line("breaker of tests.pause.plain for dead is closed again")


def test_all_limits_together_with_retries(scene: Services) -> None:
    """A retry of a task that came from a side queue must go to the task's own queue."""
    scene.down("all").touch()
    scene.send("all.plain", "all", 0.02, count=12)
    scene.workers[0].wait_for_line("breaker of tests.all.plain for all is open", count=2)
    scene.down("all").unlink()
    scene.ended("all", 12, error=None)
    assert peak_concurrency(scene.lines("all")) <= 2
    assert len(scene.starts("all")) <= 12 + 8


def urls_at(host: str, count: int) -> list[str]:
    forms = "https://{}/{}", "http://ann:secret@{}:8080/{}", "{}./{}"
    return [forms[number % 3].format(host.upper() if number % 2 else host, number) for number in range(count)]


def test_limits_per_host_with_retries_and_bad_urls(scene: Services) -> None:
    scene.down("down host").touch()
    scene.send_each("tests.hosts.deliver", [(url, "down host", 0.02) for url in urls_at("down.example", 12)])
    scene.workers[0].wait_for_line(r"breaker of tests.hosts.deliver for down\.example is open")
    scene.send_each("tests.hosts.deliver", [(url, "others") for url in ("up.example", None, 7, "", {}, "http://[")])
    scene.ended("others", 6, error=None)
    assert [each.key for each in scene.survey().breakers if "hosts" in each.name] == ["down.example"]
    scene.down("down host").unlink()
    scene.ended("down host", 12, error=None)
    assert peak_concurrency(scene.lines("down host")) <= 2


@pytest.mark.full
@pytest.mark.parametrize("app", ["celery", "app"])
def test_two_workers_share_a_limit_per_host(app: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with open_services(tmp_path, request, "redis", app) as scene:
        scene.start("one", "two", task={"isolation": "green"}, worker={"concurrency": 10})
        scene.send_each("tests.free.per_host", [(url, "busy", 0.3) for url in urls_at("busy.example", 600)])
        scene.send("free.per_host", "https://quiet.example/", "quiet")
        scene.ended("quiet", 1)
        scene.ended("busy", 8)
        assert peak_concurrency(scene.lines("busy")) == 2

        def command(*words: str) -> str:
            return run(tmp_path, *words, "-A", f"{MODULE}:{app}", "-C", "client.ini").stdout

        backlog = command("queues", "--by-key", "--json")
        assert "url.host=busy.example" in backlog
        assert "secret" not in backlog
        reply = command("control", "max_running", "tests.free.per_host", "1", "--json")
        assert "at most 1 at once per host of argument url" in reply
        assert re.search(r"\d\d message", command("purge", "--key", "url.host=Busy.Example", "--force"))


def test_limits_with_different_keys(scene: Services) -> None:
    began = time.time()
    scene.send("mixed.plain", "mixed", 0.15, count=12, headers={"region": "north"})
    scene.ended("mixed", 12)
    assert peak_concurrency(scene.lines("mixed")) <= 2
    assert scene.starts("mixed")[-1] - began >= 11 / 20


def test_pause_on_narrows_the_failures(scene: Services) -> None:
    scene.down("narrow").touch()
    scene.send("wait.plain", "narrow", count=30)
    scene.ended("narrow", 30)
    assert "for narrow is open" not in scene.workers[0].output


class Busy(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(429)
        if not self.path.startswith("/silent"):
            self.send_header("Retry-After", "1" if self.path == "/briefly" else "40")
        self.end_headers()
        self.wfile.write(b'{"error": {"message": "Too many requests"}}')

    def log_message(self, *args: Any) -> None:
        pass


@pytest.fixture(scope="module")
def busy_url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Busy) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.quick_cases("requests", "urllib")
@pytest.mark.parametrize(
    ("library", "task"),
    [*((library, "plain") for library in HTTP_ERRORS), ("requests", "other")],  # "other" retries
)
def test_retry_after_opens_the_breaker(scene: Services, busy_url: str, library: str, task: str) -> None:
    pytest.importorskip(library)
    scene.send(f"wait.{task}", library, 0, busy_url, library)
    scene.workers[0].wait_for_line(f"breaker of tests.wait.{task} for {library} is open for 40s", 15)


@pytest.mark.quick_cases("requests", "urllib")
@pytest.mark.parametrize(
    ("library", "how"),
    [
        *((library, "autoretry") for library in HTTP_ERRORS),
        *(("requests", how) for how in ("given", "bare", "wrapped")),
    ],
)
def test_pause_on_sees_the_error_behind_a_retry_or_another_error(
    scene: Services, busy_url: str, library: str, how: str
) -> None:
    pytest.importorskip(library)
    scene.send("handling", f"{library} {how}", f"{busy_url}silent", library, how)
    scene.workers[0].wait_for_line(rf"for {library} {how} is open for 5s, after (?!Lookup)\w+Error", 15)


def test_run_from_before_the_breaker_opened_does_not_block_the_probe(scene: Services, busy_url: str) -> None:
    (hanging,) = scene.send("wait.plain", "hanging", 100)
    wait_until(lambda: scene.starts("hanging"))
    scene.send("wait.plain", "hanging", 0, f"{busy_url}briefly", "urllib")
    scene.workers[0].wait_for_line("for hanging is open")
    scene.send("wait.plain", "hanging", count=3)
    scene.ended("hanging", 3, timeout=15, error=None)
    scene.client.control.revoke(hanging, terminate=True)


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_long_calls_resume_soon_after_a_short_pause(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest, busy_url: str
) -> None:
    with open_services(tmp_path, request, broker, **{"limit tests.wait.*": SECTIONS["limit tests.wait.*"]}) as scene:
        scene.start("one", "two", arguments=["--thread-safe", "-c", "100"])
        scene.send("wait.plain", "slow", 0, f"{busy_url}briefly", "urllib")
        wait_until(lambda: "for slow is open" in scene.log())
        scene.send("wait.plain", "slow", 20, count=60)
        with speed.within(15.0, "seconds until all have started"):
            wait_until(lambda: len(scene.starts("slow")) == 61, 60.0, state=lambda: scene.starts("slow"))
        starts = scene.starts("slow")
        print(f"all started after {starts[-1] - starts[0]:.1f} s")
        assert starts[-1] - starts[0] > 5


def test_doctor_shows_a_breaker_and_an_operator_closes_it(scene: Services, busy_url: str) -> None:
    scene.send("wait.plain", "the bank", 0, busy_url, "urllib")
    scene.workers[0].wait_for_line("for the bank is open")
    scene.send("wait.plain", "the bank", count=5)
    wait_until(lambda: [each.waiting for each in scene.survey().breakers if each.key == "the bank"] == [5])
    findings = json.loads(scene.command("doctor", "--json", "-t", "0.3"))["findings"]
    (finding,) = [each for each in findings if "for the bank is open; 5 task(s) wait" in each["text"]]
    scene.command(*shlex.split(finding["fix"].partition("greenworker ")[2]))
    scene.ended("the bank", 5, timeout=15, error=None)


@pytest.mark.full
def test_metrics_and_the_dashboard_show_a_breaker_and_a_click_closes_it(
    tmp_path: Path, request: pytest.FixtureRequest, busy_url: str
) -> None:
    skip_or_fail(request, browser_support.missing())
    token = "a-token-for-the-dashboard-0123456789"
    limit = {"pause_after": "9 failures in 1m per argument account"}
    with open_services(tmp_path, request, "sqlite", **{"limit tests.wait.*": limit}) as scene:
        (worker,) = scene.start("worker", http={"listen": "127.0.0.1:0", "token": token})
        url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]

        def get(path: str, **headers: str) -> str:
            with urlopen(Request(url + path, headers=headers), timeout=20) as response:
                return response.read().decode()

        with Browser(tmp_path / "browser") as browser:
            browser.resize(1280, 800)
            browser.open(url)
            browser.wait_for("!document.getElementById('data').hidden")
            browser.evaluate("document.getElementById('token-button').click()")
            browser.call("Input.insertText", text=token)
            browser.press("Enter")
            scene.send("wait.plain", "acme", 0, busy_url, "urllib")
            worker.wait_for_line("for acme is open")
            scene.send("wait.plain", "acme", count=5)
            browser.wait_for("document.body.innerText.includes('for acme is open; 5 task(s) wait')", 30.0)
            if folder := os.environ.get("PICTURES"):
                browser.picture(Path(folder) / "breaker.png", 1280, "light")
            metrics = get("/metrics", Authorization=f"Bearer {token}")
            assert 'greenworker_breakers_open{task="tests.wait.plain"} 1' in metrics
            assert 'greenworker_breaker_waiting{task="tests.wait.plain"} 5' in metrics
            assert "acme" not in get("/status")
            browser.evaluate("document.querySelector('#faults button[aria-label^=Resume]').click()")
            worker.wait_for_line("closed by remote control")
        scene.ended("acme", 5, error=None)


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.timeout(300)
def test_held_tasks_survive_a_kill_and_are_counted_returned_and_purged(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    limit = {"rate_limit": "1/h per argument account", "rate_scope": "cluster"}
    with open_services(tmp_path, request, broker, **{"limit tests.rate.*": limit}) as scene:
        (worker,) = scene.start("worker", broker={"lease_timeout": "3s"})
        scene.send("rate.plain", "held", count=21)
        wait_until(lambda: scene.set_aside("rate") == 20 and not scene.held())
        assert json.loads(scene.command("queues", "--json"))["queues"]["celery"]["delayed"] == 20
        assert worker.stop() == EXIT_OK
        assert "20 delayed task(s) returned" in scene.command("unpark")
        assert scene.waiting() == 20
        (worker,) = scene.start("second", broker={"lease_timeout": "3s"})
        wait_until(lambda: scene.set_aside("rate") == 20 and not scene.held())
        scene.pass_through()
        worker.kill()
        assert len(scene.starts("held")) == 1
        scene.start("third", **{"limit tests.rate.*": {"rate_limit": "50/s per argument account"}})
        assert len(scene.ended("held", 21)) == 21
        scene.workers[-1].stop()
        scene.start("fourth")
        scene.send("rate.plain", "purged", count=6)
        wait_until(lambda: scene.set_aside("rate") == 5)
        scene.command("purge", "-f", "-Q", "celery")
        assert scene.set_aside("rate") == 0


@pytest.mark.full
@pytest.mark.parametrize("broker", ["sqlite", "redis"])
def test_an_older_worker_shares_the_store(broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """The older worker creates the store. Both enforce one ``max_running``, and the newer one also a rate limit."""
    running = {"limit tests.running.*": {"max_running": "2 per argument account", "running_scope": "cluster"}}
    with open_services(tmp_path, request, broker, "app", **running) as scene:
        path = os.pathsep.join(map(str, (released(RELEASES[-1], tmp_path), REPOSITORY)))
        scene.start("old", environ={"PYTHONPATH": path})
        limit = {"rate_limit": "10/s per argument account", "pause_after": "5 failures in 1m"}
        scene.start("new", **{"limit tests.rate.*": limit})
        for _ in range(30):
            scene.send("running.plain", "both", 0.05)
            scene.send("rate.plain", "newer", count=2)
        scene.ended("both", 30)
        assert len(scene.ended("newer", 60)) == 60
        assert peak_concurrency(scene.lines("both")) <= 2
        assert "Traceback" not in scene.log()


@pytest.mark.environment("flags")
@pytest.mark.full
@pytest.mark.parametrize("flags", ["-P threads", "-P solo", "-P eventlet", "--processes 2"])
def test_combined_limits_work_in_other_pools(flags: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with open_services(tmp_path, request, "redis", **SECTIONS) as scene:
        scene.start("worker", arguments=flags.split())
        test_all_limits_together_with_retries(scene)
        test_limits_with_different_keys(scene)


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_three_workers_enforce_rate_per_key(broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    limit = {"rate_limit": "20/s per argument account", "rate_scope": "cluster"}
    with open_services(tmp_path, request, broker, **{"limit tests.rate.*": limit}) as scene:
        scene.start("one", "two", "three")
        sent_at = time.time()
        scene.send_each("tests.rate.plain", [(account,) for _ in range(240) for account in "abc"])
        for account in "abc":
            scene.ended(account, 240)
            starts = scene.starts(account)[20:]  # by then the children have started
            print(rate := (len(starts) - 1) / (starts[-1] - starts[0]))
            assert 0 < 240 / (starts[-1] - sent_at) <= 20 * 1.05  # a stall can only lower this
            assert rate < 25, "more than late first starts explain"
            speed.at_most(abs(rate / 20 - 1), 0.05, "relative error of the rate")


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_fast_rate_of_one_key_delays_no_other_key_under_celerys_prefetch(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    limit = {"rate_limit": "30/s per argument account"}
    with open_services(tmp_path, request, broker, **{"limit tests.rate.*": limit}) as scene:
        scene.send("rate.plain", "busy", count=400)
        scene.send("rate.plain", "quiet")
        scene.start("worker")
        scene.ended("quiet", 1)
        assert len(scene.starts("busy")) < 200


@pytest.mark.scale
@pytest.mark.parametrize(("broker", "keys"), [("redis", 10_000), ("rabbitmq", 1_000)])
@pytest.mark.timeout(1_800)
def test_many_keys_are_limited_and_cleaned_up(
    broker: str, keys: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Each key has a second task that waits for the rate limit. Afterwards no side queue is left."""
    limit = {"rate_limit": "2/m per argument account"}
    with open_services(tmp_path, request, broker, **{"limit tests.rate.*": limit}) as scene:
        (worker,) = scene.start("worker", log={"level": "WARNING"})
        began = time.time()
        scene.send_each("tests.rate.plain", [(str(key),) for key in range(keys) for _ in range(2)])
        wait_until(lambda: time.sleep(1) or len(scene.journal.lines()) == 4 * keys, 900, "all runs", scene.log)
        starts: dict[str, list[float]] = {}
        for line in scene.journal.lines():
            starts.setdefault(line["account"], []).extend([line["at"]] * line["begins"])
        gaps = sorted(second - first for first, second in starts.values())
        done_at, store = time.time(), limit_store(scene.client.settings)
        print(f"{done_at - began:.0f} s; gaps {gaps[0]:.1f}, {gaps[keys // 2]:.1f}, {gaps[-1]:.1f} s", flush=True)
        print(f"{worker.peak_rss_bytes >> 20} MiB", flush=True)
        assert gaps[0] > 25
        with closing(store):
            wait_until(lambda: time.sleep(1) or not store.side_queues(ANY_AGE), 900, "no side queue", scene.log)
        print(f"cleaned up after {time.time() - done_at:.0f} s")


@pytest.mark.scale
@pytest.mark.timeout(900)
def test_huge_backlog_of_one_key_needs_little_memory(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    limit = {"rate_limit": "100/m per argument account"}
    with open_services(tmp_path, request, "redis", **{"limit tests.rate.*": limit}) as scene:
        scene.fill("tests.rate.plain", "busy", count=100_000)
        scene.send("rate.plain", "quiet")
        (worker,) = scene.start("worker", log={"level": "WARNING"})
        began, before = time.time(), worker.rss_bytes
        scene.ended("quiet", 1, timeout=800)
        read_in, sent_at = time.time() - began, time.time()
        scene.send("rate.plain", "later")
        (line,) = scene.ended("later", 1)
        growth = worker.peak_rss_bytes - before
        print(f"read in {read_in:.0f} s, {growth >> 20} MiB more; another key waited {line['at'] - sent_at:.2f} s")
        assert scene.set_aside("rate") > 98_000
        assert growth < 100 << 20


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_breaker_for_dead_host_spares_healthy_one(
    isolation: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    limit = {"pause_after": "20 failures in 1m per argument account"}
    with open_services(tmp_path, request, "redis", **{"limit tests.pause.*": limit}) as scene:
        scene.down("dead").touch()
        calls = [call for number in range(300) for call in (("dead", 0.1 + number % 7 / 100), ("alive", 0.01))]
        scene.send_each("tests.pause.plain", calls)
        (worker,) = scene.start("worker", arguments=["-c", "10"], task={"isolation": isolation})
        scene.ended("alive", 300)
        worker.wait_for_line(r"\d+ task\(s\) wait for 1 circuit breaker")
        worker.wait_for_line("is open for 20s")
        scene.down("dead").unlink()
        back_at = time.time()
        failed = [line for line in scene.ended("dead", 300, timeout=60) if line["error"]]
        alive = scene.starts("alive")
        print(len(failed), "failed; healthy in", alive[-1] - alive[0], "s; the rest in", time.time() - back_at)
        assert len(failed) <= 30


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_rate_limit_from_remote_control_applies_to_prefetched_tasks(
    isolation: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    with open_services(tmp_path, request, "redis", worker={"concurrency": 1, "prefetch_multiplier": 10}) as scene:
        scene.send("free.plain", "first", 3)
        scene.send("free.plain", "behind", count=4)
        scene.start("worker", task={"isolation": isolation})
        wait_until(lambda: scene.starts("first"))
        scene.client.control.rate_limit("tests.free.plain", "1/h", reply=True, limit=1)
        scene.ended("behind", 1)
        scene.send("free.other", "last")
        scene.ended("last", 1)
        assert len(scene.starts("behind")) == 1


RABBIT = {"broker": {"url": "amqp://127.0.0.1:1//"}, "results": {"url": "none"}}  # never contacted


def check_config(folder: Path, app: str, ini: dict[str, Any]) -> tuple[int, str]:
    done = run(folder, "check-config", "--import", "-A", f"{MODULE}:{app}", "-C", str(write_ini(folder / "a.ini", ini)))
    return done.returncode, done.stderr


@pytest.mark.full
def test_check_config_names_the_file_the_line_and_the_task(tmp_path: Path) -> None:
    ini = {
        "limit tests.free.other": {"max_running": "2 per argument tenant"},
        "limit tests.rate.plain": {"max_running": "2"},
        "task tests.retry.plain": {"autoretry_for": "OSErrr"},
        "task tests.time.coded": {"soft_time_limit": "1h"},
        **RABBIT,
    }
    code, errors = check_config(tmp_path, "celery", ini)
    assert code == EXIT_CONFIG
    assert "a.ini:2: [limit tests.free.other] of task tests.free.other, max_running: the function has no" in errors
    assert "it takes account, seconds" in errors
    assert "of task tests.rate.plain, max_running: " in errors
    assert "autoretry_for: expected an exception class, such as OSError or requests.Timeout, got 'OSErrr'" in errors
    assert "its soft limit of 1h would exceed its hard limit of 10m" in errors
    assert "4 errors" in errors


@pytest.mark.full
def test_max_running_in_celery_decorator_only_warns_without_store(tmp_path: Path) -> None:
    code, errors = check_config(tmp_path, "celery", RABBIT)
    assert code == EXIT_OK
    assert "Ignoring max_running of task tests.free.limited" in errors
    assert check_config(tmp_path, "app", RABBIT)[0] == EXIT_CONFIG


@pytest.mark.full
def test_reload_with_invalid_limit_keeps_worker_running(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with open_services(tmp_path, request, "sqlite") as scene:
        (worker,) = scene.start("worker")
        with (tmp_path / "worker.ini").open("a") as file:
            file.write("\n[limit *]\nmax_running = 2 per argument tenant\n")
        worker.send(signal.SIGHUP)
        worker.wait_for_line("has no argument 'tenant'")
        scene.send("free.plain", "after")
        scene.ended("after", 1)
        assert "of task celery." not in worker.output
