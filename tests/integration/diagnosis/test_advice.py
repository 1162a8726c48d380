"""``doctor`` says what is true of a task, also when the worker gets only part of a core."""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.monitoring.diagnosis import NODE, Shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scheduling.services import closed_port
from tests.support.servers.limited_service import Service
from tests.support.servers.rabbitmq import free_port
from tests.support.servers.redis_server import RedisServer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]


@pytest.fixture
def own_redis(redis_url, tmp_path_factory):
    """``doctor`` would report the tasks that other tests have left in the shared server's databases."""
    with RedisServer(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture
def shop(own_redis, open_scene):
    shop = Shop(open_scene("redis", url=own_redis.url()), "celery")
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/crowded"))
    return shop


def start(shop, *arguments):
    return shop.scene.start("worker", app="shop:app", environ=shop.environ, arguments=["-n", NODE, *arguments])[0]


def run_all(shop, worker, name, calls):
    for arguments in calls:
        shop.send(name, *arguments)
    worker.wait_for_line(rf"shop\.{name}\[.* succeeded", 120.0, count=len(calls))


def doctor(shop):
    return json.loads(shop.run_with_workers("doctor", "--json", "--timeout", "5s").stdout)


@contextlib.contextmanager
def neighbours(processes):
    core = {max(os.sched_getaffinity(0))}
    # Each has a session, like the worker, because the kernel may divide a core among sessions.
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"], start_new_session=True) for _ in range(3)]
    try:
        for thread in [each.pid for each in busy] + [thread.id for each in processes for thread in each.threads()]:
            os.sched_setaffinity(thread, core)
        yield
    finally:
        for each in busy:
            each.kill()
            each.wait(30)


@contextlib.contextmanager
def quota(processes):
    """Allow a fifth of a core, in a cgroup below the one that this process is in."""
    own = Path("/proc/self/cgroup").read_text()
    version_1 = re.search(r":cpu(?:,cpuacct)?:/(.*)", own)
    parent = Path("/sys/fs/cgroup", f"cpu/{version_1[1]}" if version_1 else own.strip().rpartition("::/")[2])
    group = parent / f"greenworker-test-{os.getpid()}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            (group / ("cpu.cfs_quota_us" if version_1 else "cpu.max")).write_text("20000")
        except OSError as error:
            pytest.skip(f"cannot create a cgroup with a CPU quota: {error}")

        def leave():
            pids = (group / "cgroup.procs").read_text().split()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    (parent / "cgroup.procs").write_text(pid)
            return not pids

        stack.callback(wait_until, leave)
        for process in processes:
            (group / "cgroup.procs").write_text(str(process.pid))
        yield


@pytest.mark.parametrize("load", [neighbours, quota])
def test_time_without_a_core_is_called_that_and_causes_no_finding(shop, load):
    worker = start(shop, "-c", "4")
    process = psutil.Process(worker.pid)
    with load([process, *process.children(recursive=True)]), Service(seconds=0.02).running(free_port()) as host:
        for name, count in {"steps": 20, "green_steps": 20, "compute": 12, "nap": 60}.items():
            run_all(shop, worker, name, [()] * count)
        run_all(shop, worker, "deliver", [(host,)] * 60)
        report = doctor(shop)
    assert [each["text"] for each in report["findings"] if each["level"] in {"warning", "problem"}] == []
    tasks = {name.removeprefix("shop."): task for name, task in report["tasks"].items()}
    assert [name for name, task in tasks.items() if task["behavior"] == "blocks"] == []
    assert tasks["green_steps"]["longest_block"] == 0
    assert tasks["nap"]["behavior"] == "mostly waits"
    assert tasks["compute"]["behavior"] == "CPU-bound"
    assert "waits for a core" in tasks["compute"]["limited_by"]

    with load([process]):
        run_all(shop, worker, "blocks", [()] * 3)
    (finding,) = (each for each in doctor(shop)["findings"] if each["check"] == "blocking")
    assert re.match(r"shop.blocks kept other tasks .* \(render\), in .* \(work\)", finding["text"])


def test_the_commands_show_where_each_name_runs_and_why(shop):
    worker = start(shop, "-c", "2")
    run_all(shop, worker, "steps", [()])
    run_all(shop, worker, "green_steps", [()])
    with Service(seconds=0.1).running(free_port()) as host:
        run_all(shop, worker, "deliver", [(host,)] * 60)
    shop.environ["COLUMNS"] = "200"
    report = shop.run_with_workers("doctor", "--timeout", "5s").stdout
    assert re.search(r"shop.deliver .* mostly waits +process +green", report)
    assert re.search(r"shop.steps .* too few runs +process +unknown", report)
    assert not re.search(r"clean|\[task ", report)
    places = shop.run_with_workers("inspect", "isolation", "--timeout", "5s").stdout
    assert re.search(r"shop.deliver, .*shop.steps.* +children +the project was written for prefork", places)
    assert re.search(r"shop.compute, shop.nap +children +isolation = process", places)
    assert re.search(r"shop.green_steps +green +isolation = green", places)
    top = shop.run_with_workers("top", "--timeout", "5s").stdout
    assert "In child processes: shop.deliver, shop.steps\n" in top


@pytest.mark.parametrize("isolation", ["process", "green"])
def test_green_threads_suit_a_task_that_computes_a_tenth_or_warms_up_wherever_it_runs(shop, isolation):
    worker = start(shop, "-c", "4", *(["--thread-safe"] if isolation == "green" else []))
    run_all(shop, worker, "mostly_waits", [()] * 12)
    run_all(shop, worker, "warms_up", [()] * 24)
    report = doctor(shop)
    for name in "shop.mostly_waits", "shop.warms_up":
        task = report["tasks"][name]
        assert (task["isolation"], task["behavior"], task["suits"]) == (isolation, "mostly waits", "green")
    assert not [each for each in report["findings"] if "isolation = process" in each["fix"]]


def test_a_green_task_that_blocks_the_loop_gets_its_line_and_the_section_that_moves_it(shop):
    line = r"shop.py:\d+ \(stalls\)"
    worker = start(shop, "--thread-safe")
    run_all(shop, worker, "stalls", [()] * 3)  # one might be a warm-up
    logged = worker.wait_for_line("Event loop was blocked")
    assert re.search(rf"shop.stalls\[.* was at \S*{line}", logged)
    assert "add the lines '[task shop.stalls]' and 'isolation = process' to the worker's INI file" in logged
    (finding,) = (each for each in doctor(shop)["findings"] if each["check"] == "blocking")
    assert re.match(rf"shop.stalls kept other tasks from running for .*{line}", finding["text"])
    assert "shop.stalls" in shop.scene.client.control.inspect(NODE, 20.0).isolation()["green_tasks"]

    assert worker.stop() == 0
    (shop.scene.folder / "fix.ini").write_text(finding["fix"].partition("\n")[2])
    worker = start(shop, "--thread-safe", "-C", "fix.ini")
    run_all(shop, worker, "stalls", [()])
    assert "shop.stalls" in shop.scene.client.control.inspect(NODE, 20.0).isolation()["tasks"]
    assert "Event loop" not in worker.output


@pytest.mark.parametrize("arguments", [[], ["--thread-safe", "-c", "100"]], ids=["default", "green"])
def test_one_broken_customer_among_healthy_ones_is_found(shop, arguments):
    worker = start(shop, *arguments)
    with Service(seconds=0).running(free_port()) as healthy, closed_port() as broken:
        run_all(shop, worker, "deliver", [*[(healthy,)] * 4, (broken,), *[(healthy,)] * 3] * 25)
    report = doctor(shop)
    assert report["tasks"]["shop.deliver"]["tally"]["bad_runs"] == 0, "the runs have failed for one customer"
    findings = {each["kind"]: each for each in report["findings"] if each["subject"] in {broken, healthy}}
    assert findings["refused_calls"]["text"].startswith(
        f"25 run(s) of shop.deliver succeeded although their call to {broken}"
    )
    assert "[limit" not in findings["refused_calls"]["fix"]
    assert findings["service_down"]["fix"].endswith("per argument NAME")
    assert "First change shop.deliver" in findings["service_down"]["fix"], "it catches the error"


def test_the_advised_circuit_breaker_has_the_key_of_the_tasks_limit(shop):
    worker = shop.start(**{"limit shop.deliver": {"max_running": "50 per argument host"}})
    with Service(seconds=0).running(free_port()) as healthy, closed_port() as broken:
        run_all(shop, worker, "deliver", [*[(healthy,)] * 7, (broken,)] * 25)
    (finding,) = (each for each in doctor(shop)["findings"] if each["kind"] == "service_down")
    assert finding["fix"].endswith("pause_after = 5 failures in 1m per argument host")


def test_advice_says_if_a_limit_needs_a_store(open_scene):
    shop = Shop(open_scene("rabbitmq"), "celery")
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/crowded"))
    worker = start(shop)
    with closed_port() as broken:
        run_all(shop, worker, "deliver", [(broken,)] * 25)
    (finding,) = (each for each in doctor(shop)["findings"] if each["kind"] == "service_down")
    assert "also needs [cluster] store_url" in finding["fix"]
