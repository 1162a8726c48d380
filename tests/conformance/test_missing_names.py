"""Without any one private name, the worker logs one line, and then either serves tasks or refuses to start."""

import subprocess
import sys
from importlib.metadata import packages_distributions
from uuid import uuid4

import pytest
from celery import Celery

from greenworker.base.catalog import guard
from greenworker.base.catalog.rows import Kind
from greenworker.errors import EXIT_CONFIG
from tests.support.programs import load_program
from tests.support.servers.limited_service import Service
from tests.support.worker import Worker, environment

QUICK = {"kombu_redis-_in_poll"}
FULL = {
    "django_threads-_thread_ident",
    "amqp-_on_close",
    "gevent-_wait",
    "asyncio-_write_to_self",
    "kombu_redis_consumers-_q_for_pri",
    "http-_close_conn",
    "django-_set_autocommit",
    "celery_fast_path-_signal_internal_error",
}
NEEDS_OTHER_SERVER = {"kombu_sqs"}
# What an integration needs in order to be installed
SECTIONS = {Kind.REUSE: {"worker": {"reuse_connections": "yes"}}, Kind.LIMITER: {"host *": {"max_running": "4"}}}


def expected_names(names):
    for owner, attributes in names.items():
        for each in attributes.split():
            name, _, since = each.partition(">=")
            if name.startswith("_") and guard.is_expected(owner, since):
                yield name


def cases():
    """Yield each checked name of these versions. There are over a hundred, so most are left to the job ``packages``."""
    for row in guard.ROWS.values():
        if row.name in NEEDS_OTHER_SERVER:
            continue
        for is_optional, names in (False, row.private_names), (True, row.optional_names):
            for name in sorted(set(expected_names(names))):
                case = f"{row.name}-{name}"
                mark = pytest.mark.full if case in FULL else pytest.mark.packages
                yield pytest.param(row, name, is_optional, id=case, marks=[] if case in QUICK else mark)


def run(folder, environ, *arguments):
    command = [sys.executable, "-m", "greenworker", *arguments, "-A", "proj"]
    variables = environment(folder, environ)
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=90, check=False)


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
    environ = {"BROKER": broker, "BACKEND": redis_url, "QUEUE": queue, "IMPORTS": " ".join([*modules, row.module])}
    environ |= {"HIDDEN_IN": row.name, "HIDDEN_NAME": name}
    files = {"proj.py": load_program("catalog/everyday"), "sitecustomize.py": load_program("catalog/hide_name")}
    ini = {"task proj.in_worker": {"isolation": "green"}}
    ini |= SECTIONS.get(row.kind, {})
    worker = Worker(tmp_path, app="proj", files=files, ini=ini, environ=environ, arguments=arguments)

    if row.kind is Kind.REQUIRED and not is_optional:
        worker.launch()
        assert worker.wait(60) == EXIT_CONFIG, worker.output
        assert len(worker.output.splitlines()) == 1, worker.output
        if row.name in ("amqp", "gevent"):
            assert f"{name}_gone" in run(tmp_path, environ, "check-config", "--import", "-C", "worker.ini").stderr
    else:
        client = Celery(broker=broker, backend=redis_url, set_as_current=False)
        with worker, client, Service(capacity=10).running() as host:
            for task in "proj.in_worker", "proj.in_child":
                assert client.send_task(task, [f"http://{host}/"], queue=queue).get(timeout=60) == 200
            assert client.control.ping(limit=1, timeout=30)
            if row.name in ("django_threads", "celery_fast_path"):
                assert f"{name}_gone" in run(tmp_path, environ, "doctor", "--json").stdout
            if row.name in ("django", "celery_fast_path"):
                checked = run(tmp_path, environ, "check-config", "--import")
                assert checked.stderr.count(f"{name}_gone") == 1
                assert checked.stdout.startswith("Valid, but")
            assert worker.stop() == 0

    assert "Traceback" not in worker.output, worker.output
    lines = [line for line in worker.output.splitlines() if f"{name}_gone" in line]
    assert len(lines) == 1, worker.output
    assert str(row.tested).removeprefix(row.tested.package) in lines[0] or "tested: Python" in lines[0]


@pytest.mark.full
def test_a_project_without_redis_py_is_told_to_install_it(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['redis'] = None\n")
    (tmp_path / "proj.py").write_text("import celery\napp = celery.Celery(broker='redis://127.0.0.1:1')\n")
    done = run(tmp_path, {}, "worker")
    assert done.returncode == EXIT_CONFIG
    assert "needs redis-py: pip install redis" in done.stderr


@pytest.mark.full
def test_the_own_app_without_packaging_is_told_to_install_it(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['packaging'] = None\n")
    (tmp_path / "proj.py").write_text("import greenworker\napp = greenworker.App('a', broker='redis://127.0.0.1:1')\n")
    done = run(tmp_path, {}, "worker")
    assert "not installed: packaging" in done.stderr
    assert "Traceback" not in done.stderr
