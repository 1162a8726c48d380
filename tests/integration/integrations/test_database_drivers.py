"""Drivers that block in C yield to other green threads. The assertions are in ``tests/programs/libraries``."""

from __future__ import annotations

import getpass
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
import redis

from greenworker.base.catalog.integrations import INTEGRATIONS
from tests.conftest import skip_or_fail
from tests.support.celery_compat.celery_versions import install
from tests.support.greenproc import ROOT, green_pools, run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    skip_or_fail(request, missing())
    with Postgres(60) as server:
        yield server


@green_pools
@pytest.mark.parametrize(
    "checks",
    [
        "row_lock shared_connection copy_and_large_objects factories_and_errors forked_process psycogreen",
        "without_threads slow_query_wakes_once refused_copy shared_with_native_threads",
        "transactions_without_threads transactions_as_in_the_plain_driver",
        "connect_timeout time_limit time_limit_while_connecting time_limit_with_a_silent_server",
    ],
    ids=["features", "short-queries", "transactions", "timeouts"],
)
def test_psycopg2(server: Postgres, pool: str, checks: str) -> None:
    run_patched(pool, load_program("libraries/with_psycopg2"), server.url(), *checks.split())


@green_pools
def test_psycopg(server: Postgres, pool: str) -> None:
    overwrite_freed_memory = {"MALLOC_PERTURB_": "165"}  # so that using a closed connection always crashes
    run_patched(pool, load_program("libraries/with_psycopg"), server.url(), env=overwrite_freed_memory)


@green_pools
def test_requests_behaves_as_without_its_speedups(pool: str) -> None:
    run_patched(pool, load_program("libraries/with_requests"))


@green_pools
@pytest.mark.parametrize("more", ["", pytest.param("backlog", marks=pytest.mark.full)])
def test_sqlite3_waits_for_a_lock_in_the_hub(pool: str, more: str, tmp_path: Path) -> None:
    run_patched(pool, load_program("libraries/with_sqlite"), str(tmp_path / "notes.db"), more)


@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def test_backlog_waits_for_connection_pool_and_exhausted_pool_is_logged_once(pool: str, redis_url: str) -> None:
    warnings = run_patched(pool, load_program("libraries/with_pools"), redis_url).splitlines()
    expected = [
        [("QueuePool", "pool_size")],
        [("ConnectionPool", "max_connections")],
        [("BlockingConnectionPool", "max_connections")],
    ]
    if redis.VERSION >= (5, 1):  # the asyncio pool of older versions has no method for the warning to wrap
        expected.append([("ConnectionPool", "max_connections")])
    assert [re.findall(r"(\w+Pool) of 2 .* raise .*(pool_size|max_connections)", line) for line in warnings] == expected


@pytest.mark.full
def test_unrelated_module_with_driver_name_still_imports(tmp_path: Path) -> None:
    (tmp_path / "grpc.py").write_text("")
    source = "import logging, sys; logging.basicConfig(stream=sys.stdout); import grpc"
    assert "Cannot adapt grpc" in run_patched("gevent", source, env={"PYTHONPATH": str(tmp_path)})


@pytest.mark.packages
@pytest.mark.parametrize("more", ["", "again"])
def test_grpcio(more: str) -> None:
    env = {}
    if find_spec("grpc") is None:  # test_library_versions.py brings its own
        env["PYTHONPATH"] = str(install("grpcio", ["grpcio"], timeout=300.0))
    run_patched("gevent", load_program("libraries/with_grpcio"), more, env=env)


@pytest.mark.packages
def test_channels_redis_closes_only_the_connections_of_its_caller(redis_url: str) -> None:
    env = {}
    if find_spec("channels_redis") is None:  # test_library_versions.py brings its own
        env["PYTHONPATH"] = str(install("channels-redis", ["channels-redis"], timeout=300.0))
    run_patched("gevent", load_program("libraries/with_channels_redis"), redis_url, env=env, timeout=30.0)


MYSQL = ROOT / ".cache" / "mysql"  # the server and its client library, from conda-forge


def conda_install(prefix: Path, *packages: str) -> None:
    if not (prefix / "conda-meta").exists():
        create = ["micromamba", "create", "-y", "-q", "-p", str(prefix), "--override-channels", "-c", "conda-forge"]
        subprocess.run([*create, *packages], check=True, timeout=600)


@pytest.fixture(scope="module")
def mysql(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Path]]:
    """The folder with mysqlclient, and a server's socket. The driver has no wheels, so it is built here."""
    if shutil.which("micromamba") is None:
        pytest.skip("needs micromamba")
    folder = tmp_path_factory.mktemp("mysql")
    conda_install(MYSQL, "mysql-devel", "mysql-server")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MYSQLCLIENT_CFLAGS", f"-I{MYSQL}/include/mysql")
        patch.setenv("MYSQLCLIENT_LDFLAGS", f"-L{MYSQL}/lib -Wl,-rpath,{MYSQL}/lib -lmysqlclient")
        packages = install("mysqlclient", ["--no-cache-dir", "mysqlclient"], timeout=300.0)
    command = [str(MYSQL / "bin/mysqld"), "--no-defaults", f"--user={getpass.getuser()}", f"--datadir={folder}/data"]
    subprocess.run([*command, "--initialize-insecure"], check=True, timeout=120)
    with subprocess.Popen([*command, "--skip-networking", "--mysqlx=0", f"--socket={folder}/socket"]) as process:
        try:
            wait_until((folder / "socket").exists, 60, "MySQL's socket")
            yield packages, folder / "socket"
        finally:
            process.kill()


@pytest.mark.packages
@green_pools
@pytest.mark.parametrize("program", ["with_mysqlclient", "with_django_mysql"])
def test_mysqlclient(mysql: tuple[Path, Path], pool: str, program: str) -> None:
    env = {"LD_PRELOAD": str(MYSQL / "lib/libstdc++.so.6")}  # greenlet would load the system's older one
    env["PYTHONPATH"] = str(install("django-mysql", ["--no-deps", "django-mysql"]))
    run_patched(pool, load_program(f"libraries/{program}"), *map(str, mysql), env=env)


@pytest.mark.packages
@pytest.mark.skipif(sys.version_info >= (3, 13), reason="old releases support only the oldest Python")
def test_oldest_mysqlclient(mysql: tuple[Path, Path]) -> None:
    oldest = INTEGRATIONS["mysql"].tested.oldest
    prefix = ROOT / ".cache" / f"mysqlclient-{oldest}"
    conda_install(prefix, "python=3.12", f"mysqlclient={oldest}")
    env = {"LD_PRELOAD": str(prefix / "lib/libstdc++.so.6")}
    packages = prefix / "lib/python3.12/site-packages"
    run_patched("gevent", load_program("libraries/with_mysqlclient"), str(packages), str(mysql[1]), env=env)
