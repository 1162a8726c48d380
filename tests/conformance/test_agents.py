"""APM agents start a worker with their own commands, and report each task once, as they do with Celery's worker.

Each agent sends to a sink on loopback, with its telemetry and its cloud look-ups turned off.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgpack
import psutil
import pytest
from celery import Celery

from tests.support.celery_compat.celery_versions import install
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.programs import load_program
from tests.support.servers.agent_sink import Sink, open_sink
from tests.support.servers.amqp_certificates import Certificates, make_certificates
from tests.support.worker import REPOSITORY, Worker, environment, write_ini

pytestmark = [pytest.mark.packages, pytest.mark.timeout(600)]

# docs/reference/celery.md lists these versions
AGENTS = (
    "ddtrace==4.18.1",
    "newrelic==14.5.0",
    "opentelemetry-exporter-otlp-proto-http==1.46.2",
    "opentelemetry-sdk==1.46.2",
    "opentelemetry-distro==0.67b2",
    *(f"opentelemetry-instrumentation-{name}==0.67b2" for name in ("celery", "redis", "requests")),
    "requests",
)
OLD_DATADOG = ("ddtrace==2.18.2", "requests")  # it has a module ddtrace.trace, but no tracer in it
TIMEOUT = 90.0
AT_ONCE = 2  # the default concurrency on two cores
MODES = {"gevent": ["-P", "gevent"], "eventlet": ["-P", "eventlet"], "children": ["--isolation", "process"]}
FORKED = ["--processes", "2", "-c", "4"]
MODES |= {"forked": FORKED, "forked eventlet": [*FORKED, "-P", "eventlet", "--worker-preload"]}
RUNS = {"proj.fetch": 1, "proj.meet": AT_ONCE + 1, "proj.send": 1, "proj.endless": 1}
NEW_RELIC_LOOKUPS = ("aws", "azure", "azureappservice", "azurefunction", "docker", "gcp", "kubernetes", "pcf")


def replace_a_process(worker: Worker) -> None:
    """Have the newest process replaced. With preloading, the oldest is the template."""
    worker.wait_for_line("all 2 worker processes are ready", TIMEOUT)
    max(psutil.Process(worker.pid).children(), key=psutil.Process.create_time).terminate()
    worker.wait_for_line(r"@\S+ ready$", TIMEOUT, count=3)


@dataclass
class Project:
    folder: Path
    broker: str
    backend: str
    certificates: Certificates
    http: Sink
    https: Sink
    nodes: int = 1
    agents: Path | None = None

    @contextmanager
    def worker(self, agent: Sequence[str], environ: Mapping[str, str], *arguments: str) -> Iterator[Worker]:
        """Run a worker through the command ``agent``, and check that it logged no problems."""
        agents = self.agents or install("agents", AGENTS, timeout=400.0)
        environ = {
            "PYTHONPATH": f"{agents}:{self.folder}:{REPOSITORY}",
            "BROKER": self.broker,
            "BACKEND": self.backend,
            "CA_FILE": str(self.certificates.ca),
            "no_proxy": "*",
            **environ,
        }
        with (
            Worker(
                self.folder,
                app="proj",
                ini=BEGIN_GREEN,
                files={"proj.py": load_program("agents/project")},
                environ=environ,
                arguments=[*arguments, "--task-enforce-time-limits"],  # a named pool ignores that of proj.endless
                launcher=[str(agents / "bin" / agent[0]), *agent[1:]] if agent else (),
                start_timeout=TIMEOUT,
            ) as worker
        ):
            if list(arguments[: len(FORKED)]) == FORKED:
                self.nodes = 2
                replace_a_process(worker)
                can_fork = "DD_TRACE_AGENT_URL" not in environ
                assert ("Preloaded" if can_fork else "ddtrace, which can deadlock") in worker.output
            yield worker
            assert worker.stop(timeout=TIMEOUT) == 0
            for complaint in (
                "Traceback",
                "Incompatible with green threads",
                "NOT LOOPBACK",
                "Cannot adapt",
                "Cannot observe",
            ):
                assert complaint not in worker.output

    def run_tasks(self) -> None:
        """Run the tasks in RUNS."""
        with Celery("client", broker=self.broker, backend=self.backend, set_as_current=False) as client:
            assert client.send_task("proj.fetch", [f"https://127.0.0.1:{self.https.server_port}"]).get(TIMEOUT) == 200
            replies = client.control.broadcast("services", reply=True, limit=self.nodes, timeout=TIMEOUT)
            services = ChainMap(*(each for reply in replies for each in reply.values()))
            observed = services[f"127.0.0.1:{self.https.server_port}"]
            assert (observed["tasks"], observed["running"], observed["refusals"]) == (["proj.fetch"], 0, 0)
            results = [client.send_task("proj.meet", [AT_ONCE]) for _ in range(AT_ONCE)]
            assert [result.get(TIMEOUT) for result in results] == [AT_ONCE] * AT_ONCE
            assert client.AsyncResult(client.send_task("proj.send").get(TIMEOUT)).get(TIMEOUT) == 0
            assert client.send_task("proj.endless").get(TIMEOUT) == "interrupted"


@pytest.fixture
def project(tmp_path: Path, redis_url: str) -> Iterator[Project]:
    certificates = make_certificates(tmp_path / "tls")
    with open_sink() as http, open_sink(certificates) as https:
        yield Project(tmp_path, redis_url, redis_url, certificates, http, https)


def datadog_environ(project: Project, how: str) -> dict[str, str]:
    return {
        "DD_TRACE_AGENT_URL": f"http://127.0.0.1:{project.http.server_port}",
        "DD_DOGSTATSD_URL": f"udp://127.0.0.1:{project.http.server_port}",
        "DD_TRACE_HTTPLIB_ENABLED": "true",
        "DD_TRACE_API_VERSION": "v0.4",
        "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
        "DD_REMOTE_CONFIGURATION_ENABLED": "false",
        "DD_CRASHTRACKING_ENABLED": "false",
        **({"IMPORT_DDTRACE": "yes"} if how == "import" else {}),
    }


def datadog_spans(project: Project) -> list[dict]:
    return [span for body in project.http.bodies("/traces") for trace in msgpack.loads(body) for span in trace]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("how", ["command", "import"])
def test_datadog(project: Project, how: str, mode: str) -> None:
    if how == "import" and "eventlet" in mode:
        pytest.skip("ddtrace 4.18 sets a green Event from a native thread, so that Celery's eventlet pool hangs too")
    with project.worker(["ddtrace-run"] if how == "command" else [], datadog_environ(project, how), *MODES[mode]):
        project.run_tasks()
    spans = datadog_spans(project)
    runs = [span for span in spans if span["name"] == "celery.run"]
    assert {name: sum(span["resource"] == name for span in runs) for name in RUNS} == RUNS
    assert len({span["trace_id"] for span in runs if span["resource"] == "proj.meet"}) == RUNS["proj.meet"]
    (fetch,) = (span["span_id"] for span in runs if span["resource"] == "proj.fetch")
    assert [span["parent_id"] for span in spans if span["name"] == "requests.request"] == [fetch]


@pytest.mark.every_environment
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_datadog_profiler(project: Project, pool: str, isolation: str) -> None:
    """It replaces the lock classes of ``threading`` with wrappers."""
    environ = {**datadog_environ(project, "command"), "DD_PROFILING_ENABLED": "true"}
    with project.worker(["ddtrace-run"], environ, "-P", pool, "--isolation", isolation) as worker:
        project.run_tasks()
    assert sum(span["name"] == "celery.run" for span in datadog_spans(project)) == sum(RUNS.values())
    assert project.http.bodies("/profiling/v1/input")
    assert "tried to handle SIGTERM with a function in ddtrace" in worker.output


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="this ddtrace does not support Python 3.14")
def test_children_start_and_report_with_an_old_datadog(project: Project) -> None:
    children = 3
    project.agents = install("old-datadog", OLD_DATADOG, timeout=400.0)
    with (
        project.worker([], datadog_environ(project, "import"), *MODES["children"], "--max-tasks-per-child", "1"),
        Celery("client", broker=project.broker, backend=project.backend, set_as_current=False) as client,
    ):
        for _ in range(children):
            assert client.send_task("proj.meet", [0]).get(TIMEOUT) == 0
    assert sum(span["name"] == "celery.run" for span in datadog_spans(project)) == children


def opentelemetry_environ(project: Project) -> dict[str, str]:
    return {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{project.http.server_port}",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
        "OTEL_METRICS_EXPORTER": "none",
        "OTEL_LOGS_EXPORTER": "none",
    }


def check_opentelemetry_spans(project: Project) -> None:
    sent = b"".join(project.http.bodies("/v1/traces"))
    assert {name: sent.count(f"run/{name}".encode()) for name in RUNS} == RUNS
    assert sent.count(b"apply_async/proj.meet") == 1
    assert b"opentelemetry.instrumentation.requests" in sent


@pytest.mark.parametrize(
    ("broker", "arguments", "gevent_switch"),
    [
        ("redis", [], False),
        ("rabbitmq", [], False),
        ("redis", [], True),
        ("redis", ["-P", "eventlet"], False),
        ("redis", MODES["children"], False),
        ("redis", ["--processes", "1"], False),
        ("redis", MODES["forked"], False),
        ("rabbitmq", MODES["forked eventlet"], False),
    ],
)
def test_opentelemetry(
    project: Project, broker: str, arguments: list[str], gevent_switch: bool, request: pytest.FixtureRequest
) -> None:
    project.broker = request.getfixturevalue(f"{broker}_url")
    switch = {"OTEL_PYTHON_AUTO_INSTRUMENTATION_EXPERIMENTAL_GEVENT_PATCH": "patch_all"} if gevent_switch else {}
    with project.worker(["opentelemetry-instrument"], opentelemetry_environ(project) | switch, *arguments):
        project.run_tasks()
    check_opentelemetry_spans(project)


def test_opentelemetry_after_a_reload(project: Project) -> None:
    with project.worker(["opentelemetry-instrument"], opentelemetry_environ(project)) as worker:
        worker.send(signal.SIGHUP)
        worker.wait_for_line(r"@\S+ ready$", TIMEOUT, count=2)
        project.run_tasks()
    check_opentelemetry_spans(project)


@pytest.mark.parametrize("mode", MODES)
def test_new_relic(project: Project, mode: str) -> None:
    """The agent only records tasks once it has connected, so it must connect without waiting for the first one."""
    port = project.https.server_port
    settings = {
        "license_key": "0" * 40,
        "app_name": "proj",
        "host": "127.0.0.1",
        "port": port,
        "otlp_host": "127.0.0.1",
        "otlp_port": port,
        "ca_bundle_path": project.certificates.ca,
        "shutdown_timeout": TIMEOUT,
        "startup_timeout": 20,
        **{f"utilization.detect_{name}": "false" for name in NEW_RELIC_LOOKUPS},
    }
    environ = {"NEW_RELIC_CONFIG_FILE": str(write_ini(project.folder / "newrelic.ini", {"newrelic": settings}))}
    with project.worker(["newrelic-admin", "run-program"], environ, *MODES[mode]):
        assert mode == "children" or project.https.bodies("=connect")
        project.run_tasks()
    metrics = [metric for body in project.https.bodies("=metric_data") for metric in json.loads(body)[3]]
    counts = {
        name: sum(values[0] for key, values in metrics if key["name"] == f"OtherTransaction/Celery/{name}")
        for name in RUNS
    }
    assert counts == RUNS


@pytest.mark.parametrize("flags", [[], ["-P", "eventlet"]], ids=["default", "eventlet"])
@pytest.mark.parametrize("order", ["opentelemetry sentry", "sentry opentelemetry"])
def test_threads_that_two_agents_have_wrapped(project: Project, order: str, flags: list[str]) -> None:
    """Sentry bypasses some of OpenTelemetry's wrappers, so even in plain Python, some threads lack the context."""
    packages = install("agents-threading", ["--no-deps", "opentelemetry-instrumentation-threading==0.67b2"])
    environ = {
        "PYTHONPATH": f"{packages}:{project.folder}:{REPOSITORY}",
        "BROKER": project.broker,
        "INSTRUMENTS": order,
        "SINK_DSN": f"http://key@127.0.0.1:{project.http.server_port}/1",
        "no_proxy": "*",
    }
    files = {"proj.py": load_program("agents/instrumented_threads")}
    with (
        Worker(project.folder, app="proj", files=files, environ=environ, arguments=flags) as worker,
        Celery("client", broker=project.broker, backend=project.broker, set_as_current=False) as client,
    ):
        assert "Cannot start a child" not in worker.output
        seen = [client.send_task(name).get(TIMEOUT) for name in ("default", "green")]
    command = [sys.executable, "-c", "import proj; print(*proj.start_threads())"]
    env = environment(project.folder, environ)
    in_plain_python = set(subprocess.check_output(command, env=env, text=True, timeout=TIMEOUT).split())
    assert in_plain_python
    assert all(in_plain_python <= set(each) for each in seen)
