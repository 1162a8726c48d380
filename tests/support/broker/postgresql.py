"""Helpers for the tests of the PostgreSQL broker, and a primary with a streaming replica."""

from __future__ import annotations

from contextlib import ExitStack, closing, contextmanager

import psycopg

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from tests.support.broker.amqp_scenes import envelope
from tests.support.polling import wait_until
from tests.support.servers.postgres import Postgres
from tests.support.servers.proxy import Proxy

MAIL = QueueSpec("mail")


def driver_at(url):
    return make_driver([url], ConnectionOptions())


def publish(url, numbers, queue=MAIL, timeout=None):
    with closing(driver_at(url).publisher(PublisherOptions())) as publisher:
        publisher.publish([Outgoing(envelope(number), queue.name, queue=queue) for number in numbers], timeout)


def separately(url, count):
    """Return URLs that share no connections, as if they were in different processes."""
    return [f"{url}&application_name=process{number}" for number in range(count)]


def schema_of(url):
    return driver_at(url).address.schema


@contextmanager
def locked(server, table, mode="ACCESS EXCLUSIVE"):
    with psycopg.connect(server.url(), user="postgres") as connection:
        connection.execute(f"LOCK {table} IN {mode} MODE")
        yield


class ReplicatedServer(ExitStack):
    """Clients use ``url``, whose ``endpoint`` always leads to the primary, as with a managed database."""

    def __init__(self, primary):
        super().__init__()
        self.primary = primary
        self.endpoint = self.enter_context(Proxy(primary.port))
        self.url = primary.url().replace(str(primary.port), str(self.endpoint.port))

    def add_replica(self):
        self._replication = self.enter_context(Proxy(self.primary.port))
        self._replica = self.enter_context(Postgres(self.primary.connections, primary_port=self._replication.port))

    def catch_up(self):
        [(position,)] = self.primary.execute("SELECT pg_current_wal_flush_lsn()")
        wait_until(lambda: self._replica.execute(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")[0][0])

    def begin_to_lag(self):
        """The replica has all that was committed before this call, and gets nothing after it."""
        self.catch_up()
        self._replication.refuse()
        self._replication.cut()

    def make_synchronous(self):
        """From now on, commits wait while the replica lags."""
        self.primary.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        self.primary.execute("SELECT pg_reload_conf()")
        wait_until(lambda: self.primary.execute("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"))

    def end_lag(self):
        self._replication.refuse(False)

    def promote(self):
        """Clients reach the new primary after ``redirect``."""
        self.primary.kill()
        self._replica.execute("SELECT pg_promote()")
        self.primary = self._replica

    def redirect(self):
        self.endpoint.target_port = self.primary.port
        self.endpoint.cut()

    def fail_over(self):
        self.promote()
        self.redirect()
