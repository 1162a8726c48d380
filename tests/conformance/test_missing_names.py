"""Without any one private name, the worker logs one line, and then either serves tasks or refuses to start."""

import sys
from importlib.metadata import packages_distributions
from uuid import uuid4

import pytest
from celery import Celery

from benchmarks.services import Service
from greenworker.catalog import guard
from greenworker.catalog.rows import Kind
from greenworker.errors import EXIT_CONFIG
from tests.support.programs import load_program
from tests.support.worker import Worker

QUICK = {"kombu_redis-_in_poll"}
FULL = {
    "amqp-_on_close",
    "gevent-_wait",
    "asyncio-_write_to_self",
    "kombu_redis_consumers-_q_for_pri",
    "http-_close_conn",
}
NEEDS_OTHER_SERVER = {"kombu_sqs"}


def cases():
    """Yield each checked name of this Python. There are over a hundred, so most are left to the job ``packages``."""
    for row in guard.ROWS.values():
        if row.name in NEEDS_OTHER_SERVER:
            continue
        for is_optional, names in (False, row.private_names), (True, row.optional_names):
            for each in sorted(set(" ".join(names.values()).split())):
                name, _, oldest_python = each.partition(">=")
                if not name.startswith("_") or sys.version_info < guard.parse_version(oldest_python or "3"):
                    continue
                case = f"{row.name}-{name}"
                mark = pytest.mark.full if case in FULL else pytest.mark.packages
                yield pytest.param(row, name, is_optional, id=case, marks=[] if case in QUICK else mark)


@pytest.fixture(scope="module")
def installed():
    return packages_distributions().keys() | sys.stdlib_module_names


@pytest.mark.parametrize(("row", "name", "is_optional"), list(cases()))
def test_hidden_name(row, name, is_optional, *, installed, tmp_path, redis_url, request):
    modules = [owner.partition(":")[0] for owner in (*row.private_names, *row.optional_names)]
    if modules[0].partition(".")[0] not in installed:
        pytest.skip(f"{modules[0]} is not installed")
    if row.name == "django_results":
        pytest.importorskip("django", minversion="6")
    broker = redis_url
    arguments = []
    if row.name == "amqp":
        broker = request.getfixturevalue("rabbitmq_url")
    elif row.name == "kombu_sql":
        arguments = ["-b", f"sqlite:///{tmp_path}/broker.db"]
    elif row.name == "eventlet":
        arguments = ["-P", "eventlet"]
    queue = uuid4().hex
    environ = {"BROKER": broker, "BACKEND": redis_url, "QUEUE": queue, "IMPORTS": " ".join(modules)}
    environ |= {"HIDDEN_IN": row.name, "HIDDEN_NAME": name}
    files = {"proj.py": load_program("catalog/everyday"), "sitecustomize.py": load_program("catalog/hide_name")}
    ini = {"task proj.in_worker": {"isolation": "green"}}
    worker = Worker(tmp_path, app="proj", files=files, ini=ini, environ=environ, arguments=arguments)

    if row.kind is Kind.REQUIRED and not is_optional:
        worker.launch()
        assert worker.wait(60) == EXIT_CONFIG, worker.output
        assert len(worker.output.splitlines()) == 1, worker.output
    else:
        client = Celery(broker=broker, backend=redis_url, set_as_current=False)
        with worker, client, Service(capacity=10).running() as host:
            for task in "proj.in_worker", "proj.in_child":
                assert client.send_task(task, [f"http://{host}/"], queue=queue).get(timeout=60) == 200
            assert client.control.ping(limit=1, timeout=30)
            assert worker.stop() == 0

    assert "Traceback" not in worker.output, worker.output
    lines = [line for line in worker.output.splitlines() if f"{name}_gone" in line]
    assert len(lines) == 1, worker.output
    assert f"{row.tested.oldest} to {row.tested.newest}" in lines[0] or "tested: Python" in lines[0]
