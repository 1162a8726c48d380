"""Runs the tests of each integration on the oldest supported version of its library, and on its newest release."""

import subprocess
import sys

import pytest

from greenworker.base.catalog.integrations import INTEGRATIONS
from tests.support import speed
from tests.support.celery_compat.celery_versions import install, python_with
from tests.support.runner.reruns import RERUN
from tests.support.worker import REPOSITORY

CALLS = "integration/calls/test_observed_calls.py::test_answers_are_classified"
STREAMS = "integration/calls/test_streamed_calls.py::test_a_call_ends_with_its_body_and_fails_only_if_that_is_lost"
REFUSALS = "integration/calls/test_services.py::test_refusals_are_seen_and_calls_are_unchanged"
HOSTS = (
    "integration/limits/test_host_limits.py::test_the_parallel_calls_of_tasks_and_children_count_until_their_bodies_end"
)
DRIVERS = "integration/integrations/test_database_drivers.py"
POOLS = f"{DRIVERS}::test_backlog_waits_for_connection_pool_and_exhausted_pool_is_logged_once[gevent]"
HABITS = "integration/celery_compat/test_prefork_habits.py"
LOOPS = "unit/green/aio/test_event_loops.py"
SESSIONS = "integration/integrations/test_database_sessions.py"
SHARED = "integration/integrations/test_shared_connection.py"
REUSE = "integration/integrations/test_connection_reuse.py"
PARTS = "integration/diagnosis/test_time_breakdown.py::test_parts_of_100_tasks_at_once[gevent]"
SHARING = [
    f"{REUSE}::test_calls_share_a_connection_and_nothing_else",
    f"{REUSE}::test_a_connection_is_not_shared_across_verification_settings",
    f"{REUSE}::test_an_unfinished_call_closes_its_connection",
    f"{REUSE}::test_bytes_beyond_a_response_do_not_reach_the_next_call",
    "integration/integrations/test_shared_http_clients.py",
]
TESTS = {
    "aiohttp": [
        f"{CALLS}[aiohttp]",
        f"{STREAMS}[aiohttp]",
        f"{STREAMS}[aiohttp_total]",
    ],
    "anyio": [f"{LOOPS}::test_each_task_has_its_own_limit_for_anyio[gevent]"],
    "asgiref": [f"{HABITS}::test_each_task_has_a_thread_for_sync_to_async[gevent]"],
    "channels-redis": [f"{DRIVERS}::test_channels_redis_closes_only_the_connections_of_its_caller"],
    "django": [
        PARTS,
        f"{SESSIONS}::test_threads_do_not_deadlock_with_their_task[psycopg2]",
        f"{SESSIONS}::test_a_soft_limit_commits_the_transaction_or_raises[psycopg2]",  # 4.1 has no psycopg 3
        f"{SESSIONS}::test_tasks_wait_when_the_server_refuses_connections",
        "integration/celery_compat/test_project_state.py::test_tasks_see_same_state_as_under_prefork",
    ],
    "geventhttpclient": [f"{HOSTS}[gevent-geventhttpclient]"],
    "grpcio": [f"{DRIVERS}::test_grpcio[]"],
    "httpx": [f"{CALLS}[httpx]", f"{CALLS}[async_httpx]", f"{STREAMS}[httpx]", f"{STREAMS}[async_httpx]", *SHARING],
    "httpx2": [f"{CALLS}[httpx2]", f"{STREAMS}[httpx2]", *SHARING],
    "psycopg[binary]": [
        f"{SESSIONS}::test_tasks_use_process_wide_connection_one_at_a_time[psycopg]",
        f"{DRIVERS}::test_psycopg[gevent]",
        f"{SHARED}::test_cancelling_on_a_frozen_server_blocks_no_other_task[binary]",
    ],
    "psycopg2-binary": [
        f"{DRIVERS}::test_psycopg2[{each}-gevent]" for each in ("features", "short-queries", "transactions", "timeouts")
    ],
    "pycurl": ["integration/integrations/test_pycurl.py"],
    "redis": [POOLS],
    "requests": SHARING,
    "sqlalchemy": [
        PARTS,
        POOLS,
        f"{HABITS}::test_no_green_task_fails",
        "integration/integrations/test_engine_growth.py::test_after_a_backlog_other_workers_get_the_room_back",
        "unit/green/test_process_globals.py::test_extra_connections_for_nested_sessions_are_bounded[gevent]",
    ],
    "trio": [f"{LOOPS}::test_trio_run_raises_and_suggests_threads_pool[gevent]"],
    "urllib3": [
        f"{CALLS}[requests]",
        f"{STREAMS}[requests]",
        f"{REFUSALS}[requests-green]",
        f"{DRIVERS}::test_requests_behaves_as_without_its_speedups[gevent]",
        *SHARING,
    ],
    "uvloop": [f"{LOOPS}::test_uvloop_run_yields_to_other_green_threads[gevent]"],
}
# test_database_drivers.py has both versions of mysqlclient, which has no wheels. test_agents.py has one of each agent.
TESTED_ELSEWHERE = {"Python", "mysqlclient", "ddtrace", "newrelic", "opentelemetry-instrumentation"}
TESTED_ELSEWHERE |= {"urllib3-future"}  # in test_host_limits.py, with niquests


def test_every_library_has_tests():
    assert {row.tested.requirement for row in INTEGRATIONS.values()} == TESTS.keys() | TESTED_ELSEWHERE


@pytest.mark.packages
@pytest.mark.timeout(900)
@pytest.mark.parametrize("age", ["oldest", "newest"])
@pytest.mark.parametrize("package", TESTS)
def test_integration(package, age, tmp_path):
    rows = [row for row in INTEGRATIONS.values() if row.tested.requirement == package]
    requirement = package
    if age == "oldest":
        if sys.version_info >= (3, 13):
            pytest.skip("old releases support only the oldest Python")
        requirement += f"=={rows[0].tested.oldest}.*"
    packages = install(f"{rows[0].name}-{age}", ["--no-compile", requirement], timeout=300.0)
    python = python_with(packages, tmp_path / "venv")
    locate = f"import {rows[0].module} as module; print(module.__file__)"
    assert subprocess.check_output([python, "-c", locate], text=True, timeout=60).startswith(str(packages))

    names = [f"unit/integrations/test_catalog.py::test_names_resolve[{row.name}]" for row in rows]
    tests = [f"tests/{each}" for each in names + TESTS[package]]
    command = [python, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "-m", "full or not full", *tests]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=550, check=False)
    assert done.returncode in {0, RERUN}, done.stdout + done.stderr
    if done.returncode == RERUN:
        speed.miss(done.stdout)
