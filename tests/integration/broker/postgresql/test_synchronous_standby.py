"""While a real synchronous standby is away, nothing is confirmed, and the commits that wait for it do not pile up."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from greenworker.errors import PublishError
from tests.conftest import skip_or_fail
from tests.support.broker.postgresql import driver_at, publish, separately
from tests.support.polling import wait_until
from tests.support.scene import counted, waiting_on
from tests.support.servers import pgbouncer

pytestmark = pytest.mark.full

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture
def servers(replicated):
    publish(replicated.url, [0])
    replicated.make_synchronous()
    return replicated


@pytest.mark.parametrize("route", ["direct", "pooler", "assumed role"])
def test_senders_leave_one_waiting_commit(request, servers, route):
    url = f"{servers.url}?schema=greenworker"
    with ExitStack() as stack:
        if route == "pooler":
            skip_or_fail(request, pgbouncer.missing())
            port = stack.enter_context(pgbouncer.pgbouncer(servers.primary, "transaction", 20))
            url = url.replace(str(servers.endpoint.port), str(port))
        elif route == "assumed role":
            servers.primary.execute("CREATE ROLE member LOGIN IN ROLE shop")
            url = url.replace("shop@", "member@") + "&options=-c%20role%3Dshop"
        servers.begin_to_lag()
        errors = []
        for each in separately(url, 4):
            with pytest.raises(PublishError) as raised:
                publish(each, [1], timeout=2.0)
            errors.append(str(raised.value))
        assert servers.primary.execute(f"SELECT count(*) {WAITING}") == [(1,)]
        assert errors[0].startswith("not confirmed")
        assert all(each.startswith("not published") and "synchronous standby" in each for each in errors[1:])
        assert driver_at(url).count_queues(["mail"]).queues["mail"].depth == 1
        servers.end_lag()
        publish(url, [2], timeout=60.0)
    assert waiting_on(servers.url, "mail") == 3


@pytest.mark.parametrize("function", ["pg_cancel_backend", "pg_terminate_backend"])
def test_commit_whose_wait_an_administrator_ends_is_not_confirmed(servers, function):
    servers.begin_to_lag()
    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(publish, servers.url, [1], timeout=5.0)
        wait_until(lambda: servers.primary.execute(f"SELECT {function}(pid) {WAITING}"))
        with pytest.raises(PublishError, match=r"^not confirmed"):
            sending.result(60)
    assert waiting_on(servers.url, "mail") == 2


def test_role_that_may_not_see_waiting_commits_still_sends(servers):
    servers.primary.execute("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    publish(servers.url, [1])
    assert waiting_on(servers.url, "mail") == 2


def test_workers_wait_with_few_connections_and_repeat_nothing(servers, open_scene):
    scene = open_scene(url=servers.url, results=servers.url)
    workers = scene.start("one", "two", arguments=["-E", "-c", "10"])
    sent = scene.send("work", 0.5, count=200)
    wait_until(lambda: scene.ids("end"))
    servers.begin_to_lag()
    wait_until(lambda: servers.primary.execute(f"SELECT 1 {WAITING} AND query_start < now() - interval '75 s'"), 120.0)
    [(waiting,)] = servers.primary.execute(f"SELECT count(*) {WAITING}")
    assert waiting <= 3 * len(workers)
    assert all("synchronous standby" in each.output for each in workers)
    servers.end_lag()
    wait_until(lambda: scene.held() == scene.waiting() == 0, 90.0)
    assert counted(scene.ids("begin")) == {}
    assert set(scene.ids("end")) == set(sent)
