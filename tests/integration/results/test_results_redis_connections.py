"""The Redis result store's connections: how they are made and shared, refused commands, and faults."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from greenworker import App
from greenworker.broker.redis.results import RedisResults
from greenworker.errors import ResultsAwayError, ResultsError, UnstorableResultError
from greenworker.protocol.results import FAILURE, SUCCESS, ResultMeta
from greenworker.settings import Settings
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.broker.redis_results import Make, making, meta, stored
from tests.support.greenproc import run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import amqp_certificates, redis_server
from tests.support.servers.amqp_certificates import make_certificates
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis_server import RedisServer


@pytest.fixture
def make(redis_url: str) -> Iterator[Make]:
    with making(redis_url) as make_one:
        yield make_one


@pytest.fixture
def own(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RedisServer]:
    """A server that the test may kill."""
    skip_or_fail(request, redis_server.missing())
    with RedisServer(tmp_path / "redis") as server:
        yield server


def test_waits_survive_redis_restart(own: RedisServer, make: Make) -> None:
    results, reader = make(own.url()), make(own.url())
    app = App("reader", settings=Settings())
    app.use_results(reader)
    got: dict[str, Any] = {}

    def wait(task_id: str) -> None:
        try:
            got[task_id] = app.AsyncResult(task_id).get(timeout=20)
        except ResultsError as exc:
            got[task_id] = exc

    threads = [threading.Thread(target=wait, args=(str(number),)) for number in range(5)]
    for thread in threads:
        thread.start()
    wait_until(lambda: len(reader._channels._listeners) == 5 and reader._channels._conn is not None)
    own.kill()
    own.start()
    for number in range(5):
        results.store(meta(str(number), number), lambda: None)
    for thread in threads:
        thread.join(20)
    assert got == {str(number): number for number in range(5)}


def test_outage_is_reported_and_results_are_stored_afterwards(
    own: RedisServer, make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    results = make(own.url())
    own.kill()
    with pytest.raises(ResultsAwayError):
        results.get("1")
    called = threading.Event()
    results.store(meta("1", "good"), called.set)
    wait_until(lambda: "not stored yet" in caplog.text)
    assert not called.is_set()
    own.start()
    assert called.wait(10)
    found = results.get("1")
    assert found is not None and found.result == "good"


def test_store_starts_while_redis_is_down(own: RedisServer, make: Make, caplog: pytest.LogCaptureFixture) -> None:
    own.kill()
    results = make(own.url())
    assert "Tasks still run" in caplog.text
    called = threading.Event()
    results.store(meta("1"), called.set)
    own.start()
    assert called.wait(10)


def test_hung_connection_is_replaced(own: RedisServer, make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("greenworker.broker.redis.results.CALL_TIMEOUT", 0.5)
    with Proxy(own.port) as proxy:
        results = make(f"redis://127.0.0.1:{proxy.port}/0")
        called = threading.Event()
        proxy.freeze()
        results.store(meta("1"), called.set)
        assert not called.wait(1.0)
        proxy.resume()
        assert called.wait(10)


def test_wait_times_out_when_redis_hangs(own: RedisServer, make: Make) -> None:
    """A one-second wait must not block a web request for much longer, whatever the fault."""
    with Proxy(own.port) as proxy:
        results = make(f"redis://127.0.0.1:{proxy.port}/0")
        assert results.get("1") is None  # opens the connection
        proxy.freeze()
        begun = time.monotonic()
        with pytest.raises(ResultsAwayError):
            results.wait("1", 1.0)
        speed.at_most(time.monotonic() - begun, 5, "seconds to time out")


def huge_between_two(results: RedisResults) -> ResultMeta:
    """Store an oversized result between two small ones, check that all three are confirmed, and return its record."""
    told: list[str] = []
    for task_id, size in (("one", 10), ("huge", 2_000_000), ("two", 10)):
        results.store(meta(task_id, "x" * size), lambda task_id=task_id: told.append(task_id))
    assert results.flush(10)
    assert sorted(told) == ["huge", "one", "two"]
    found = results.get("huge")
    assert found is not None and found.status == FAILURE
    return found


def test_oversized_result_is_stored_as_failure(own: RedisServer, make: Make) -> None:
    """Redis closes the connection for the whole pipeline, which looks like an outage."""
    own.options["proto-max-bulk-len"] = "1mb"
    own.restart()
    results = make(own.url())
    found = huge_between_two(results)
    assert isinstance(found.result, UnstorableResultError)
    other = results.get("two")
    assert other is not None and other.status == SUCCESS


def test_writer_waits_while_redis_is_out_of_memory(
    own: RedisServer, make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    client = redis.Redis.from_url(own.url())
    results, told = make(own.url()), []
    client.config_set("maxmemory", 1)
    for number in range(10):
        results.store(meta(str(number), number), lambda number=number: told.append(number))
    wait_until(lambda: "memory is full" in caplog.text)
    assert not told
    client.config_set("maxmemory", 0)
    assert results.flush(10)
    assert told == list(range(10))
    assert [found.result for number in range(10) if (found := results.get(str(number)))] == list(range(10))


@pytest.mark.parametrize("url", ["redis://:wrong@{place}/0", "redis://nobody:secret@{place}/0", "redis://{place}/0"])
def test_refused_login_fails_startup_and_names_setting(own: RedisServer, make: Make, url: str) -> None:
    redis.Redis.from_url(own.url()).config_set("requirepass", "right")
    with pytest.raises(ResultsError, match=r"\[results\] url|Authentication required") as caught:
        make(url.format(place=f"127.0.0.1:{own.port}"))
    assert not isinstance(caught.value, ResultsAwayError)
    assert "wrong" not in str(caught.value) and "secret" not in str(caught.value)


def test_user_with_minimal_acl_works(own: RedisServer, make: Make) -> None:
    admin = redis.Redis.from_url(own.url())
    rights = ["+get", "+del", "+ping", "+setex", "+set", "+getrange", "+publish", "+subscribe", "+unsubscribe"]
    rights += ["+client|setname", "+evalsha", "+eval", "~celery-task-meta-*", "&celery-task-meta-*"]
    admin.execute_command("ACL", "SETUSER", "results", "on", ">p@ss", *rights)
    results = make(f"redis://results:p%40ss@127.0.0.1:{own.port}/0")
    stored(results, meta("1", "good"))
    assert results.wait("1", 5).result == "good"
    threading.Timer(0.2, lambda: results.store(meta("2", "late"))).start()
    assert results.wait("2", 4).result == "late"


def test_results_are_stored_without_publish_permission(
    own: RedisServer, make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    """Since Redis 7, a new user has access to no channels by default."""
    admin = redis.Redis.from_url(own.url())
    admin.execute_command("ACL", "SETUSER", "deaf", "on", ">secret", "resetchannels", "~*", "+@all", "-@dangerous")
    results = make(f"redis://deaf:secret@127.0.0.1:{own.port}/0")
    stored(results, meta("1", "good"))
    stored(results, meta("2", "good"))
    assert results.wait("1", 5).result == "good"
    assert caplog.text.count("does not let the worker publish them") == 1


def test_tls_and_unix_sockets(request: pytest.FixtureRequest, tmp_path: Path, make: Make) -> None:
    skip_or_fail(request, amqp_certificates.missing())
    files = make_certificates(tmp_path / "tls")
    port = redis_server.free_port()
    options = {"tls-port": str(port), "tls-cert-file": str(files.certificate), "tls-key-file": str(files.key)}
    options |= {"tls-ca-cert-file": str(files.ca), "tls-auth-clients": "no", "unixsocket": str(tmp_path / "s")}
    with RedisServer(tmp_path / "redis", options=options):
        over_tls = make(f"rediss://localhost:{port}/0", tls_ca=str(files.ca))
        over_socket = make(f"redis+socket://{tmp_path / 's'}")
        stored(over_tls, meta("1", "good"))
        assert over_socket.wait("1", 5).result == "good"
        with pytest.raises(ResultsError, match="certificate is not trusted"):
            make(f"rediss://localhost:{port}/0")
        over_tls.stop()
        over_socket.stop()


def test_sentinel_failover_loses_no_result(own: RedisServer, tmp_path: Path, make: Make) -> None:
    replica = RedisServer(tmp_path / "replica", options={"replicaof": f"127.0.0.1 {own.port}".split()})
    sentinel = redis_server.Sentinel(tmp_path / "sentinel", own)
    with replica, sentinel:
        master = redis.Redis.from_url(own.url())
        wait_until(lambda: master.info("replication").get("slave0", {}).get("state") == "online")
        results = make(f"sentinel://127.0.0.1:{sentinel.port}/0?master_name={redis_server.MASTER_NAME}")
        stored(results, meta("1", "before"))
        replicated = redis.Redis.from_url(replica.url())
        wait_until(lambda: replicated.exists("celery-task-meta-1"), what="the replica to have it")
        wait_until(lambda: knows_a_replica(sentinel), 20.0, "the sentinel to know the replica")
        own.kill()
        called = threading.Event()
        results.store(meta("2", "after"), called.set)
        assert called.wait(30)
        found = [results.get(task_id) for task_id in ("1", "2")]
        assert [each.result for each in found if each] == ["before", "after"]
        assert replicated.exists("celery-task-meta-2")
        results.stop()


@pytest.mark.full
def test_store_reconnects_when_master_becomes_replica(own: RedisServer, tmp_path: Path, make: Make) -> None:
    with RedisServer(tmp_path / "next") as following, Proxy(own.port) as proxy:
        results = make(f"redis://127.0.0.1:{proxy.port}/0")
        stored(results, meta("1", "before"))
        redis.Redis.from_url(own.url()).replicaof("127.0.0.1", following.port)
        proxy.target_port = following.port
        called = threading.Event()
        results.store(meta("2", "after"), called.set)
        assert called.wait(10)
        assert redis.Redis.from_url(following.url()).exists("celery-task-meta-2")
        results.stop()


def knows_a_replica(sentinel: RedisServer) -> bool:
    answer = redis.Redis(port=sentinel.port).execute_command("SENTINEL", "REPLICAS", redis_server.MASTER_NAME)
    return bool(answer)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def test_a_thousand_greenlets_share_ten_connections(pool: str, own: RedisServer) -> None:
    """All greenlets store a result and wait for one at the same time. Redis reports the connection count."""
    run_patched(
        pool,
        load_program("results_redis_connections/shared_connections"),
        own.url(),
    )


def test_time_limit_during_call_leaves_no_reply_for_next_caller(own: RedisServer) -> None:
    """The greenlet is interrupted while it waits for a reply, so its connection must not be reused."""
    run_patched(
        "gevent",
        load_program("results_redis_connections/interrupted_call"),
        str(own.port),
    )
