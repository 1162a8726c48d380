"""Drivers that wait in C let other green threads run. Each program in ``tests/programs/libraries`` has the checks."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.conftest import skip_or_fail
from tests.support.greenproc import green_pools, run_patched
from tests.support.postgres import Postgres, missing
from tests.support.programs import load_program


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
        "connect_timeout time_limit time_limit_with_a_silent_server",
    ],
    ids=["features", "timeouts"],
)
def test_psycopg2(server: Postgres, pool: str, checks: str) -> None:
    run_patched(pool, load_program("libraries/with_psycopg2"), server.url(), *checks.split())
