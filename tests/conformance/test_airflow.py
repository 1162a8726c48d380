"""Apache Airflow's CeleryExecutor runs a DAG on a worker. Airflow forks a process for each of its tasks.

All of Airflow's addresses are on loopback, and it sends no telemetry.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_versions import install, packages
from tests.support.polling import wait_until
from tests.support.programs import PROGRAMS
from tests.support.servers import postgres as postgres_support
from tests.support.servers.postgres import Postgres
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import REPOSITORY, Worker, environment

pytestmark = [pytest.mark.packages, pytest.mark.timeout(1500)]

PACKAGES = ("--no-compile", "apache-airflow==3.3.2", "apache-airflow-providers-celery", "asyncpg", "psycopg2-binary")
APP = "airflow.providers.celery.executors.celery_executor.app"
TIMEOUT = 300.0


@dataclass
class Airflow:
    """An installation. ``environ`` has its settings."""

    home: Path
    environ: dict[str, str]
    database: Postgres

    @contextmanager
    def command(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run ``airflow ARGUMENTS`` until the block ends."""
        with (self.home / "commands.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "airflow", *arguments],
                env=environment(self.home, self.environ),
                cwd=self.home,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait(TIMEOUT)

    def run(self, *arguments: str) -> None:
        with self.command(*arguments) as process:
            assert process.wait(TIMEOUT) == 0, self.log()

    def log(self) -> str:
        return (self.home / "commands.log").read_text()[-5_000:]

    def request(self, method: str, path: str, body: object = None) -> dict:
        url = f"{self.environ['AIRFLOW__API__BASE_URL']}/{path}"
        token = httpx.get(f"{self.environ['AIRFLOW__API__BASE_URL']}/auth/token", timeout=TIMEOUT, trust_env=False)
        headers = {"Authorization": f"Bearer {token.json()['access_token']}"}
        response = httpx.request(method, url, json=body, headers=headers, timeout=TIMEOUT, trust_env=False)
        return response.raise_for_status().json()

    def is_up(self) -> bool:
        try:
            return bool(self.request("GET", "api/v2/version"))
        except httpx.ConnectError:
            return False


@pytest.fixture(scope="module")
def airflow(
    request: pytest.FixtureRequest, redis_module_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Airflow]:
    skip_or_fail(request, postgres_support.missing())
    # Airflow's executor imports a name that Celery 5.7 has removed.
    path = f"{packages('5.6')}:{install('airflow', PACKAGES, timeout=900.0)}:{REPOSITORY}"
    home, port = tmp_path_factory.mktemp("airflow"), free_port()
    with ExitStack() as stack:
        database = stack.enter_context(Postgres(100))
        settings = {
            "CORE__EXECUTOR": "CeleryExecutor",
            "CORE__DAGS_FOLDER": str(PROGRAMS / "airflow_project"),
            "CORE__LOAD_EXAMPLES": "False",
            "CORE__DAGS_ARE_PAUSED_AT_CREATION": "False",
            "CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS": "True",
            "CORE__EXECUTION_API_SERVER_URL": f"http://127.0.0.1:{port}/execution/",
            "CORE__HOSTNAME_CALLABLE": "socket.gethostname",
            "API__BASE_URL": f"http://127.0.0.1:{port}",
            "API_AUTH__JWT_SECRET": uuid.uuid4().hex * 2,
            "DATABASE__SQL_ALCHEMY_CONN": database.url("postgresql+psycopg2"),
            "CELERY__BROKER_URL": redis_module_url,
            "CELERY__RESULT_BACKEND": database.url("db+postgresql+psycopg2"),
            "CELERY__SYNC_PARALLELISM": "1",
            "CELERY__OPERATION_TIMEOUT": "60",
            "WORKERS__EXECUTION_API_TIMEOUT": "60",
        }
        environ = {f"AIRFLOW__{name}": value for name, value in settings.items()}
        environ |= {"AIRFLOW_HOME": str(home), "PYTHONPATH": path, "DO_NOT_TRACK": "1"}
        airflow = Airflow(home, environ, database)
        airflow.run("db", "migrate")
        stack.enter_context(airflow.command("api-server", "--host", "127.0.0.1", "--port", str(port), "--workers", "1"))
        stack.enter_context(airflow.command("scheduler", "--skip-serve-logs"))
        airflow.run("dags", "reserialize")
        wait_until(airflow.is_up, TIMEOUT, "the API server to start", airflow.log)
        yield airflow


@pytest.mark.parametrize(
    "arguments", ["--isolation process", "--isolation process -P threads", "", "--isolation green"], ids=repr
)
def test_a_dag_runs(airflow: Airflow, arguments: str, tmp_path: Path) -> None:
    run = uuid.uuid4().hex

    def state() -> str:
        return airflow.database.execute(f"SELECT state FROM dag_run WHERE run_id = '{run}'")[0][0]

    with Worker(
        tmp_path, app=APP, arguments=arguments.split(), environ=airflow.environ, start_timeout=TIMEOUT
    ) as worker:
        airflow.request("POST", "api/v2/dags/orders/dagRuns", {"dag_run_id": run, "logical_date": None})
        wait_until(lambda: state() in ("success", "failed"), TIMEOUT, "the DAG to end", airflow.log)
        assert state() == "success"
        assert (airflow.home / f"report-{run}").read_text() == "42 orders\n"
        (log,) = airflow.home.glob(f"logs/dag_id=orders/run_id={run}/task_id=count/*")
        assert log.read_text().count("x to the end") == 2
        assert worker.stop() == 0
        assert "Traceback" not in worker.output
