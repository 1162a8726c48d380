"""The parts of a run's time are measured within a tenth, and ``top``, ``doctor`` and the metrics show them."""

from __future__ import annotations

import json
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import django
import pytest

from greenworker.control.diagnosis.costs import MIN_SHARE
from greenworker.protocol.costs import describe_tasks
from tests.support import speed
from tests.support.celery_compat.celery_versions import install
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.tiers import quick_only

COUNTS = {"django": 45, "sqlalchemy": 20, "threads": 10, "compute": 20, "coroutine": 5}
KNOWN = {
    "django": {"database": 1.0, "calls": 2.0, "other": 1.5},
    "sqlalchemy": {"connection": 1.0, "database": 2.0},
    "threads": {"calls": 2.0},  # four at once
    "compute": {"cpu": 0.04, "other": 2.0},
}


class SlowHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(float(self.path[1:]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *args):
        pass


class SlowServer(ThreadingHTTPServer):
    request_queue_size = 200


@pytest.fixture
def port():
    with SlowServer(("127.0.0.1", 0), SlowHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture
def shop(open_scene, postgresql_session, port):
    shop = Shop(open_scene("redis"), "celery")
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/known_parts"))
    shop.environ |= {"DATABASE": postgresql_session.url(), "PORT": str(port)}
    return shop


def measure(shop, counts):
    """Run that many of each task at once, and return the row of each name."""
    for name, count in counts.items():
        for _ in range(count):
            shop.send(name)

    found = {}

    def rows():
        reply = shop.scene.client.control.inspect(NODE, 20.0).task_costs()
        found.update({row["name"].removeprefix("shop."): row for row in describe_tasks(reply["tasks"])})
        return {name: row["runs"] for name, row in found.items() if name in counts}

    wait_until(lambda: rows() == counts, 30.0, state=lambda: (rows(), shop.scene.workers[0].output[-3000:]))
    return found


def check_seconds(measured, known, name):
    """On a busy machine, the servers take longer than they are asked to."""
    assert measured.keys() == known.keys()
    for part, seconds in known.items():
        assert measured[part] > 0, (name, part)
        speed.at_most(abs(measured[part] / seconds - 1), 0.1, f"relative error of {part} in {name}")


def check_advice(task, part, advice):
    """The advice must follow from the measured times, even if a busy machine has stretched the other parts."""
    parts = task["costs"]["parts"]
    needed = max(MIN_SHARE * task["costs"]["seconds"], *filter(None, parts.values()))
    assert (advice in (task["limited_by"] or "")) == (parts[part] >= needed), task
    speed.at_least(parts[part], needed, f"seconds of {part}, for it to stand out")


def check_parts(rows, port):
    assert not any(row["failed"] for row in rows.values())
    for name, known in KNOWN.items():
        assert None not in [rows[name]["parts"][part] for part in known], rows[name]
        measured = {part: rows[name]["parts"][part] / rows[name]["runs"] for part in known}
        check_seconds(measured, known, name)
    row = rows["django"]
    hosts = {host: seconds / row["runs"] for host, seconds in row["hosts"].items()}
    check_seconds(hosts, {f"127.0.0.1:{port}": 1.2, f"localhost:{port}": 0.8}, "django")
    assert row["queries"] == 2 * row["runs"]
    assert rows["sqlalchemy"]["queries"] == rows["sqlalchemy"]["runs"]


@pytest.mark.parametrize("pool", quick_only(["gevent", "eventlet"], "gevent"))
def test_parts_of_100_tasks_at_once(shop, port, pool):
    settings = {"concurrency": 100, "database_connections": 50, "pool": pool}
    would_block = pool == "eventlet" or django.VERSION < (4, 2)  # as in Celery; an older Django uses psycopg2
    consent = {"task": {"thread_safe": "yes"}} if would_block else {}
    worker = shop.start(worker=settings, http={"listen": "127.0.0.1:0"}, **consent)
    rows = measure(shop, COUNTS)
    check_parts(rows, port)
    assert rows["coroutine"]["parts"]["cpu"] is None

    url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]

    def metrics():
        with urlopen(f"{url}/metrics", timeout=20) as response:
            text = response.read().decode()
        return text if 'greenworker_task_queries_total{task="shop.django"} 90' in text else None

    text = wait_for_value(metrics)
    [seconds] = re.findall(r'part_seconds_total\{part="calls",task="shop.django"\} (\S+)', text)
    assert float(seconds) == pytest.approx(rows["django"]["parts"]["calls"], rel=0.001)
    assert f'greenworker_task_call_seconds_total{{host="localhost:{port}",task="shop.django"}}' in text
    assert 'part="cpu",task="shop.coroutine"' not in text


@pytest.mark.full
def test_parts_in_children_and_commands(shop, port):
    shop.start(worker={"concurrency": 6}, task={"isolation": "process"})
    for name in KNOWN:  # in turn: a child's first run takes some milliseconds more CPU time than ``compute`` allows
        rows = measure(shop, {name: 6})
    check_parts(rows, port)
    assert {row["parts"]["loop"] for row in rows.values()} == {0}

    top = shop.run_with_workers("top", "--timeout", "3s").stdout
    lines = [line for line in top.splitlines() if line.startswith("shop.")]
    assert [line.split()[0] for line in lines[:2]] == ["shop.django", "shop.sqlalchemy"]
    assert re.search(r"=+~+\+*x*\.+", lines[0]), top
    if not re.search(r"={4,5}~{8,9}\+?x?\.{6,7}", lines[0]):
        speed.miss(f"the parts are out of proportion: {lines[0]}")
    tasks = json.loads(shop.run_with_workers("doctor", "--json", "--timeout", "3s").stdout)["tasks"]
    check_advice(tasks["shop.django"], "calls", f"in calls, mostly to 127.0.0.1:{port}")
    check_advice(tasks["shop.sqlalchemy"], "database", "missing indexes")


@pytest.mark.full
def test_without_breakdown_the_parts_are_unknown(shop):
    shop.start(worker={"time_breakdown": "no"})
    row = measure(shop, {"compute": 1})["compute"]
    assert [part for part, seconds in row["parts"].items() if seconds is not None] == ["other"]
    assert row["run_p50"] == pytest.approx(row["seconds"], rel=0.1)


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_calls_are_timed_in_the_threads_pool(shop, port, isolation):
    shop.start(worker={"pool": "threads"}, task={"isolation": isolation})
    row = measure(shop, {"django": 1})["django"]
    check_seconds(row["hosts"], {f"127.0.0.1:{port}": 1.2, f"localhost:{port}": 0.8}, "django")
    assert row["parts"]["calls"] == pytest.approx(sum(row["hosts"].values()), rel=0.01)


@pytest.mark.packages
@pytest.mark.parametrize("version", ["1.3", "1.4"])
def test_queries_of_old_sqlalchemy_are_counted(shop, version):
    packages = install(f"sqlalchemy-{version}", ["--no-deps", f"sqlalchemy=={version}.*"])
    for each in packages / "sqlalchemy", *packages.glob("*.dist-info"):
        (shop.scene.folder / each.name).symlink_to(each)
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/counted_queries"))
    worker = shop.start(worker={"concurrency": 100}, **BEGIN_GREEN)
    row = measure(shop, {"four": 30})["four"]
    assert (row["failed"], row["queries"]) == (0, 120), worker.output
    assert "Cannot a" not in worker.output  # adapt, or ask
