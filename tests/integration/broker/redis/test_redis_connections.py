"""Connecting to Redis: TLS, sockets, users and sentinels, the error messages, and reconnecting."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions, LoginRefusedError
from greenworker.broker.drivers import open_any
from greenworker.broker.redis.connection import CONNECTION_ERRORS, open_redis_connection
from greenworker.broker.redis.consumer.session import QueueQuota
from greenworker.errors import BrokerError
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.broker.amqp_scenes import number_of
from tests.support.broker.redis_scenes import Consumer, Keys, consuming, open_publisher, outgoing, publish
from tests.support.broker.sources import DEADLINE
from tests.support.greenproc import in_full_each_pool, run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import amqp_certificates
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.servers.redis_server import MASTER_NAME, RedisServer, Sentinel, client, missing


@pytest.fixture(autouse=True)
def _redis_is_here(request: pytest.FixtureRequest) -> None:
    skip_or_fail(request, missing())


def round_trip(url: str, options: ConnectionOptions | None = None) -> None:
    """Publish a message to an idle consumer, which receives and acks it."""
    options = options or ConnectionOptions()
    with consuming(url, connecting=options) as consumer:
        consumer.pump_for(0.1)
        publisher = open_publisher(
            url, **{name: getattr(options, name) for name in ("tls_ca", "tls_cert", "tls_key", "tls_verify")}
        )
        publisher.publish([outgoing(1)])
        publisher.close()
        consumer.take(1)[0].ack()
        consumer.source.flush()


# --- TLS


@pytest.fixture(scope="module")
def tls_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, amqp_certificates.Certificates]]:
    if amqp_certificates.missing() or missing():
        pytest.skip(str(amqp_certificates.missing() or missing()))
    folder = tmp_path_factory.mktemp("redis-tls")
    made = amqp_certificates.make_certificates(folder / "certificates")
    port = free_port()
    options = {
        "tls-port": str(port),
        "tls-cert-file": str(made.certificate),
        "tls-key-file": str(made.key),
        "tls-ca-cert-file": str(made.ca),
        "tls-auth-clients": "optional",
    }
    with RedisServer(folder / "server", options=options):
        yield f"rediss://127.0.0.1:{port}/3", made


def test_tls_certificate_is_verified(tls_server: tuple[str, amqp_certificates.Certificates], tmp_path: Path) -> None:
    url, made = tls_server
    round_trip(url, ConnectionOptions(tls_ca=str(made.ca)))
    round_trip(url, ConnectionOptions(tls_ca=str(made.ca), tls_cert=str(made.certificate), tls_key=str(made.key)))
    with pytest.raises(LoginRefusedError, match=r"its certificate is not trusted .*set \[broker\] tls_ca"):
        open_redis_connection(url, ConnectionOptions())
    other = amqp_certificates.make_certificates(tmp_path / "other")
    with pytest.raises(LoginRefusedError, match="not trusted"):
        open_redis_connection(url, ConnectionOptions(tls_ca=str(other.ca)))
    round_trip(url, ConnectionOptions(tls_verify=False))
    for parameters in ("ssl_cert_reqs=none", f"ssl_ca_certs={made.ca}&ssl_cert_reqs=required"):
        round_trip(f"{url}?{parameters}")


def test_tls_to_plain_port_is_reported(redis_url: str) -> None:
    with pytest.raises(BrokerError, match="TLS port"):
        open_redis_connection(redis_url.replace("redis://", "rediss://"), ConnectionOptions(connect_timeout=2.0))


def test_port_with_wrong_protocol_is_reported(
    rabbitmq: RabbitMQ, tls_server: tuple[str, amqp_certificates.Certificates]
) -> None:
    tls_port = urlsplit(tls_server[0]).port
    for url in (
        f"redis://127.0.0.1:{rabbitmq.port}/0",
        f"redis://127.0.0.1:{tls_port}/0",
        f"amqp://127.0.0.1:{tls_port}//",
    ):
        with pytest.raises(
            BrokerError, match=r"closed the connection immediately .* does the URL scheme match this port"
        ):
            open_any([url], ConnectionOptions(connect_timeout=5.0))


@pytest.mark.parametrize(
    ("answer", "told"),
    [(b"HTTP/1.1 400 Bad Request\r\n\r\n", "is not Redis"), (b"", "closed the connection immediately")],
)
def test_server_that_is_not_redis_is_reported(answer: bytes, told: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            client, _ = server.accept()
            with client, contextlib.suppress(ConnectionError):
                client.recv(1_000)
                client.sendall(answer)
                while answer and client.recv(1_000):
                    pass  # closing now could overtake the answer

        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(BrokerError, match=told):
            open_redis_connection(f"redis://127.0.0.1:{server.getsockname()[1]}/0", ConnectionOptions())
        thread.join(5.0)


# --- sockets, users, databases


def test_connects_over_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "redis.sock"
    with RedisServer(tmp_path / "server", options={"unixsocket": str(path)}):
        round_trip(f"redis+socket://{path}?virtual_host=2")
        with pytest.raises(BrokerError, match="No such file"):
            open_redis_connection(f"redis+socket://{tmp_path}/nothing.sock", ConnectionOptions())


def test_user_with_minimal_acl_works(tmp_path: Path) -> None:
    with RedisServer(tmp_path) as server:
        admin = client(server.url())
        admin.execute_command(
            "ACL",
            "SETUSER",
            "worker",
            "on",
            ">p@ss:word/1",
            "~*",
            "&*",
            "+@all",
            "-@dangerous",
        )
        url = f"redis://worker:p%40ss%3Aword%2F1@127.0.0.1:{server.port}/1"
        round_trip(url)
        with pytest.raises(LoginRefusedError, match="login refused: check the user and password") as caught:
            open_redis_connection(url.replace("word", "wrong"), ConnectionOptions())
        assert "wrong" not in str(caught.value)
        assert "worker:***@" in str(caught.value)


def test_consumer_polls_if_acl_denies_notifications(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    with RedisServer(tmp_path) as server:
        admin = client(server.url())
        admin.execute_command("ACL", "SETUSER", "worker", "on", ">secret", "~*", "resetchannels", "+@all")
        url = f"redis://worker:secret@127.0.0.1:{server.port}/1"
        round_trip(url)
        admin.execute_command("ACL", "SETUSER", "worker", "&*", "-client|tracking")
        round_trip(url)
    assert caplog.text.count("Redis does not allow notifications of new messages") == 2
    assert caplog.text.count("the user's ACL does not allow it") == 2


def test_eviction_policy_that_can_delete_queues_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with RedisServer(tmp_path, options={"maxmemory": "100mb", "maxmemory-policy": "allkeys-lru"}) as server:
        round_trip(server.url())
        assert "set its maxmemory-policy to noeviction instead of allkeys-lru" in caplog.text
        caplog.clear()
        client(server.url()).config_set("maxmemory-policy", "volatile-lru")  # queues have no TTL
        round_trip(server.url())
        assert "maxmemory-policy" not in caplog.text


def test_command_denied_by_acl_is_named(tmp_path: Path) -> None:
    with RedisServer(tmp_path) as server:
        client(server.url()).execute_command("ACL", "SETUSER", "worker", "on", ">secret", "~*", "&*", "+@all", "-eval")
        url = f"redis://worker:secret@127.0.0.1:{server.port}/0"
        with pytest.raises(BrokerError, match=r"ACL does not allow it.*'eval' command"):
            Consumer(url)


def test_acl_denial_on_kombu_connection_is_reported(tmp_path: Path) -> None:
    with RedisServer(tmp_path) as server:
        client(server.url()).execute_command("ACL", "SETUSER", "worker", "on", ">secret", "~*", "&*", "+@all", "-ping")
        with pytest.raises(BrokerError, match=r"worker:\*\*\*@.*ACL does not allow it.*'ping' command"):
            open_any([f"redis://worker:secret@127.0.0.1:{server.port}/0"], ConnectionOptions())


@pytest.mark.parametrize(
    ("url", "told"),
    [
        ("redis://127.0.0.1:1/0", "connection refused: is the broker running"),
        ("redis://no-such-host.invalid/0", "host name not found"),
        ("redis://127.0.0.1/x", "database number"),
        ("sentinel://127.0.0.1:1/0", "master_name"),
        (f"sentinel://127.0.0.1:1/0?master_name={MASTER_NAME}", "no sentinel knows a live master"),
    ],
)
def test_connection_failure_reports_cause(url: str, told: str) -> None:
    with pytest.raises(BrokerError, match=told):
        open_redis_connection(url, ConnectionOptions(connect_timeout=2.0))


def test_connecting_to_silent_port_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        began = time.monotonic()
        with pytest.raises(BrokerError, match="connect_timeout"):
            open_redis_connection(
                f"redis://:word@127.0.0.1:{silent.getsockname()[1]}/0", ConnectionOptions(connect_timeout=0.5)
            )
        speed.at_most(time.monotonic() - began, 3.0, "seconds to time out")


def test_database_out_of_range_is_reported(redis_url: str) -> None:
    with pytest.raises(BrokerError, match="DB index is out of range"):
        open_redis_connection(redis_url.rpartition("/")[0] + "/99999", ConnectionOptions())


# --- disconnects


@pytest.fixture
def proxied(redis_url: str) -> Iterator[tuple[Proxy, str]]:
    host, _, database = redis_url.rpartition("/")
    with Proxy(int(host.rpartition(":")[2])) as proxy:
        yield proxy, f"redis://127.0.0.1:{proxy.port}/{database}"


def test_disconnects_cause_no_loss_or_duplicates(
    redis_url: str, proxied: tuple[Proxy, str], caplog: pytest.LogCaptureFixture
) -> None:
    proxy, url = proxied
    publish(redis_url, range(2_000))
    with consuming(url, prefetch=50) as consumer:
        numbers: list[int] = []
        cuts = 0
        deadline = time.monotonic() + 40.0
        while len(numbers) < 2_000:
            assert time.monotonic() < deadline, len(numbers)
            if len(numbers) >= (cuts + 1) * 250:
                proxy.cut()
                cuts += 1
            consumer.source.pump(0.2)
            numbers += [
                number for number, delivery in zip(consumer.numbers, consumer.got, strict=True) if delivery.ack()
            ]
            consumer.got.clear()
        assert cuts == 7
        consumer.source.flush()
        again = [number for number in set(numbers) if numbers.count(number) > 1]
        assert set(numbers) == set(range(2_000))
        assert not again, "acked under a session that lived on"
    assert Keys(redis_url).left() == set()
    assert "after the lease had expired" not in caplog.text
    assert caplog.text.count("Lost the connection to redis") == caplog.text.count("Reconnected to ") > 0


def test_interrupted_call_leaves_no_reply_for_next_caller(redis_url: str) -> None:
    link = open_redis_connection(redis_url, ConnectionOptions())
    with pytest.raises(SystemExit):
        link.call([("ECHO", "for the first")], DEADLINE, meanwhile=sys.exit)
    with pytest.raises(CONNECTION_ERRORS):
        link.call([("ECHO", "for the second")], DEADLINE)


def test_idle_source_reconnects_and_still_gets_wakeups(redis_url: str, proxied: tuple[Proxy, str]) -> None:
    proxy, url = proxied
    with consuming(url) as consumer:
        consumer.pump_for(0.3)
        proxy.cut()
        with speed.within(2.0, "seconds to notice the cut"):
            consumer.pump_until(lambda: not consumer.source._connection.up)
        with speed.within(3.0, "seconds to reconnect"):
            consumer.pump_until(lambda: consumer.source._connection.up)
        consumer.pump_for(0.3)
        publish(redis_url, [1])
        began = time.monotonic()
        wait_until(lambda: consumer.got, step=lambda: consumer.source.pump(1.0))  # returns on the wakeup
        assert consumer.numbers == [1]
        speed.at_most(time.monotonic() - began, 0.8, "seconds to wake up")


def test_frozen_connection_is_replaced(redis_url: str, proxied: tuple[Proxy, str]) -> None:
    proxy, url = proxied
    publish(redis_url, [1, 2])
    with consuming(url, prefetch=1, connecting=ConnectionOptions(heartbeat=1.0), lease_timeout=20.0) as consumer:
        [delivery] = consumer.take(1)
        proxy.freeze()
        delivery.ack()
        consumer.pump_until(lambda: not consumer.source._connection.up, timeout=5.0)
        proxy.cut()
        proxy.resume()
        consumer.take(1)
        assert Keys(redis_url).unacked == 1


def test_late_take_from_abandoned_connection_is_still_delivered(redis_url: str) -> None:
    """The network delays a take, which reaches Redis after the session has moved to another connection."""
    with consuming(redis_url) as consumer:
        consumer.pump_for(0.1)
        publish(redis_url, [1])
        late = open_redis_connection(redis_url, ConnectionOptions())
        late.execute(consumer.source._session.take([QueueQuota("q", 5)], 5, strict=False).call, 5.0)
        late.drop()
        assert Keys(redis_url).unacked == 1
        consumer.take(1, timeout=10.0)
        consumer.pump_for(1.5)
        assert not consumer.got


def test_failure_to_reconnect_raises_connection_lost(redis_url: str, proxied: tuple[Proxy, str]) -> None:
    proxy, url = proxied
    publish(redis_url, [1])
    consumer = Consumer(url, lease_timeout=1.0)
    consumer.take(1)
    proxy.refuse()
    proxy.cut()
    began = time.monotonic()
    with pytest.raises(ConnectionLostError, match="no connection to Redis for"):
        consumer.pump_for(30.0)
    took = time.monotonic() - began
    assert took > 0.8
    speed.at_most(took, 4.0, "seconds to give up")
    consumer.close()
    with consuming(redis_url, lease_timeout=1.0) as heir:
        heir.take(1)


# --- replicas and sentinels


def test_consuming_from_replica_is_refused(tmp_path: Path) -> None:
    with RedisServer(tmp_path / "master") as master:
        replica = RedisServer(tmp_path / "replica", options={"replicaof": ["127.0.0.1", str(master.port)]})
        with replica, pytest.raises(BrokerError, match="it is a read-only replica"):
            Consumer(replica.url())


def test_consumer_waits_while_master_is_demoted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with RedisServer(tmp_path / "one") as one:
        publish(one.url(), range(3))
        admin = client(one.url())
        with consuming(one.url(), prefetch=2, lease_timeout=20.0) as consumer:
            [first, second] = consumer.take(2)
            admin.replicaof("127.0.0.1", 1)  # no such master, so it keeps its data
            first.ack()
            consumer.pump_for(1.5)
            assert consumer.got == []
            admin.replicaof("NO", "ONE")
            [third] = consumer.take(1)
            assert number_of(third) == 2
            assert Keys(one.url()).unacked == 2, "the ack of before is there"
            second.ack()
            third.ack()
            consumer.source.flush()
        assert Keys(one.url()).left() == set()
    assert caplog.text.count("it is a read-only replica") == 1
    assert caplog.text.count("Reconnected to ") == 1


def test_sentinel_failover_moves_to_new_master(tmp_path: Path) -> None:
    master = RedisServer(tmp_path / "master")
    replica = RedisServer(tmp_path / "replica", options={"replicaof": ["127.0.0.1", str(master.port)]})
    sentinel = Sentinel(tmp_path / "sentinel", master)
    with master, replica, sentinel:
        wait_until(lambda: client(f"redis://127.0.0.1:{sentinel.port}").sentinel_master(MASTER_NAME)["num-slaves"] == 1)
        # The first sentinel in the list is down.
        url = f"sentinel://127.0.0.1:1;127.0.0.1:{sentinel.port}/0?master_name={MASTER_NAME}"
        publisher = open_publisher(url, timeout=25.0)
        publisher.publish([outgoing(number) for number in range(10)])
        with consuming(url, prefetch=5, lease_timeout=30.0) as consumer:
            held = consumer.take(5)
            wait_until(lambda: Keys(replica.url()).unacked == 5 and Keys(replica.url()).waiting() == 5)
            held[0].ack()
            consumer.source.flush()
            wait_until(lambda: Keys(replica.url()).unacked == 4)
            master.kill()
            publisher.publish([outgoing(99)])  # waits for the new master
            for delivery in held[1:]:
                delivery.ack()
            consumer.pump_until(lambda: len(consumer.got) == 5, timeout=25.0)
            consumer.ack_all()
            assert number_of(consumer.take(1)[0]) == 99
            consumer.ack_all()
        publisher.close()
        assert Keys(replica.url()).unacked == 0


@in_full_each_pool
def test_sockets_of_closed_channels_are_not_polled(pool: str, redis_url: str) -> None:
    run_patched(pool, load_program("redis_connections/reused_descriptors"), redis_url)
