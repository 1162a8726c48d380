"""Guarantees about replicated, clustered and managed Redis. Each function tests the row of the same name.

The workers serve a Celery project. The client is greenworker's, because Celery's does not follow a failover.
"""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from redis.exceptions import ResponseError

from greenworker.app.app import App
from greenworker.app.result import AsyncResult
from greenworker.settings import load_settings
from tests.support import speed
from tests.support.journal import Journal
from tests.support.polling import wait_until
from tests.support.reliability.trial import Figures, Tally, Trial, now
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import free_port
from tests.support.servers.redis_cluster import admin, command, move_slot, start_cluster
from tests.support.servers.redis_server import MASTER_NAME, RedisServer, Sentinel
from tests.support.worker import Worker, write_ini

PROJECT = "tests.support.task_modules.failover_tasks:app"
TAG = "{shop}:"
RESUMES_WITHIN = 15.0
SLOTS, PREFETCH = 10, 20


class Shop:
    """Workers of the project with ``settings``, and a client for ``url`` and ``results``."""

    def __init__(
        self,
        trial: Trial,
        ending: ExitStack,
        url: str,
        settings: Mapping[str, Any] | None = None,
        *,
        results: str | None = None,
        prefixes: Sequence[str] = ("", ""),
        **sections: Mapping[str, object],
    ) -> None:
        """``prefixes`` are the global_keyprefix of the broker and of the results."""
        self._trial = trial
        journal = Journal(trial.folder / "journal")
        ini: dict[str, Any] = {
            name: {"url": address, **({"global_keyprefix": prefix} if prefix else {})}
            for name, address, prefix in zip(("broker", "results"), (url, results or url), prefixes, strict=True)
        }
        ini["broker"]["publish_timeout"] = "60s"
        loaded = load_settings(config_files=(write_ini(trial.folder / "client.ini", ini),), environ={})
        self.client = ending.enter_context(App("client", settings=loaded, set_as_current=False))
        self.tally = Tally(journal.path)
        self.ids: list[str] = []
        settings = {
            "broker_url": url,
            "result_backend": results or url,
            "broker_transport_options": {"global_keyprefix": prefixes[0]},
            "result_backend_transport_options": {"global_keyprefix": prefixes[1]},
            **(settings or {}),
        }
        environ = {**journal.environ, "SETTINGS": json.dumps(settings)}
        ini = {
            "worker": {"pool": trial.pool, "concurrency": SLOTS, "prefetch_multiplier": PREFETCH // SLOTS},
            **sections,
        }
        self.workers = [
            ending.enter_context(Worker(trial.folder, app=PROJECT, ini=ini, environ=environ, name=name))
            for name in (["one", "two"] if trial.long and not sections else ["one"])
        ]

    def call(self, task: str, *args: Any) -> AsyncResult:
        return self.client.send_task(f"tests.{task}", args)

    def load(self) -> None:
        """Use every kind of connection, and return while a backlog of tasks is being worked off."""
        self.check_all_paths()
        count = self._trial.pick(200, 4_000)
        self.ids += [result.id for result in self.client.bulk([("tests.work", [0.05], {}, {})] * count)]
        wait_until(lambda: len(self.tally.refresh().ended) >= count // 10, 60.0, "the first tasks have ended")

    def check_all_paths(self) -> None:
        """Check that a retry, a chord and remote control work."""
        assert self.call("retries").get(timeout=60) == 0
        assert self.call("gathers").get(timeout=60) == 3
        count, control = len(self.workers), self.client.control
        wait_until(lambda: len(control.ping(timeout=2.0, limit=count)) == count, 60.0, "all workers answer pings")

    def check_recovery(
        self, master: RedisServer, known_at: float, *, prefix: str = "", lossless: bool = True
    ) -> Figures:
        """Check that results soon reach ``master``, which was announced at ``known_at``, and that all tasks run.

        Unless the change is ``lossless``, Redis may lose results whose acks then reach the new master.
        """
        allowed = 0 if lossless else PREFETCH * len(self.workers)
        with admin(master) as redis:

            def missing() -> int:
                return len(self.ids) - int(redis.exists(*(f"{prefix}celery-task-meta-{each}" for each in self.ids)))

            progress = max(allowed, missing() - 10 * SLOTS)
            wait_until(lambda: missing() <= progress, 60.0, "work resumes", self.outputs)
            resumed = now() - known_at
            wait_until(lambda: self.tally.refresh().ended.keys() >= {*self.ids}, 120.0, "all tasks ran", self.outputs)
            wait_until(lambda: missing() <= allowed, 60.0, "their results are stored", self.outputs)
            self.check_all_paths()
            self.stop()
            lost = missing()
        twice = sum(count > 1 for count in self.tally.refresh().begun.values())
        speed.at_most(resumed, self._trial.promised(RESUMES_WITHIN), "seconds until work resumes")
        assert not (lossless and twice)
        return {"tasks": len(self.ids), "results lost": lost, "run twice": twice, "s until work resumes": resumed}

    def outputs(self) -> str:
        lines = (line for worker in self.workers for line in worker.output.splitlines())
        return "\n".join(line for line in lines if "greenworker.task" not in line)

    def stop(self) -> None:
        assert [worker.stop() for worker in self.workers] == [0] * len(self.workers)
        assert "Traceback" not in self.outputs(), self.outputs()


def sentinel_failover(trial: Trial) -> Figures:
    with ExitStack() as ending:
        shop, sentinel, master, replica = _behind_sentinel(trial, ending, password="secret", count=trial.pick(1, 3))
        shop.load()
        _wait_for_replica(master)
        # After 10 s the sentinel would demote the old master. Without that, only the announcement moves the workers.
        command(master, "ACL", "SETUSER", "default", "-slaveof", "-replicaof")
        wait_until(lambda: _begins_failover(sentinel), 60.0, "the sentinel begins the failover")
        figures = shop.check_recovery(replica, _wait_for_announcement(sentinel, replica), lossless=False)
    if trial.long:  # in a short trial, the machine may stall a worker for longer than the failover takes
        assert figures["run twice"] <= 2 * PREFETCH
    return figures


def frozen_redis_master(trial: Trial) -> Figures:
    with ExitStack() as ending:
        shop, sentinel, master, replica = _behind_sentinel(trial, ending)
        shop.load()
        _wait_for_replica(master)
        with _frozen(master):
            with admin(sentinel) as redis:
                redis.sentinel_set(MASTER_NAME, "down-after-milliseconds", 500)
            return shop.check_recovery(replica, _wait_for_announcement(sentinel, replica), lossless=False)


def moved_redis_address(trial: Trial) -> Figures:
    with ExitStack() as ending:
        shop, address, master, replica = _behind_address(trial, ending)
        command(master, "FAILOVER")  # swaps the roles; connections to the old master stay open
        wait_until(lambda: command(replica, "ROLE")[0] == b"master", 60.0, "the replica is the master")
        address.target_port = replica.port
        return shop.check_recovery(replica, now())


def moved_from_frozen_redis(trial: Trial) -> Figures:
    with ExitStack() as ending:
        shop, address, master, replica = _behind_address(trial, ending)
        _wait_for_replica(master)
        with _frozen(master):
            command(replica, "REPLICAOF", "NO", "ONE")
            address.target_port = replica.port
            return shop.check_recovery(replica, now(), lossless=False)


def moved_cluster_slot(trial: Trial) -> Figures:
    with ExitStack() as ending:
        owner, other = start_cluster(trial.folder, ending, 2)
        shop = Shop(trial, ending, other.url(), prefixes=(TAG, TAG))
        shop.load()
        move_slot(TAG, owner, other)
        return shop.check_recovery(other, now(), prefix=TAG)


def killed_cluster_node(trial: Trial) -> Figures:
    with ExitStack() as ending:
        owner, replica, *voters = start_cluster(trial.folder, ending, 4, node_timeout=3.0)
        for key, voter in zip("ab", voters, strict=True):  # only nodes with a slot vote
            move_slot(key, owner, voter)
        command(replica, "CLUSTER", "REPLICATE", command(owner, "CLUSTER", "MYID"))
        shop = Shop(trial, ending, owner.url(), prefixes=(TAG, TAG))  # the only address that it is given
        shop.load()
        _wait_for_replica(owner)
        owner.kill()
        wait_until(lambda: command(replica, "ROLE")[0] == b"master", 60.0, "the replica is the master")
        return shop.check_recovery(replica, now(), prefix=TAG, lossless=False)


def redis_without_client(trial: Trial) -> Figures:
    with ExitStack() as ending:
        server = ending.enter_context(RedisServer(trial.folder / "redis", options={"rename-command": ["CLIENT", ""]}))
        shop = Shop(trial, ending, server.url(), broker={"lease_timeout": "4s"})
        assert shop.call("blocks", trial.pick(3.0, 10.0)).get(timeout=60) == 0
        shop.check_all_paths()
        shop.stop()
        assert "Lost the connection" not in shop.outputs()
    return {"lost": 0}


def restricted_result_store(trial: Trial) -> Figures:
    with ExitStack() as ending:
        broker = ending.enter_context(RedisServer(trial.folder / "broker"))
        store = ending.enter_context(RedisServer(trial.folder / "store"))
        command(store, "ACL", "SETUSER", "default", "-@scripting")
        shop = Shop(trial, ending, broker.url(), results=store.url())
        shop.load()
        return shop.check_recovery(store, now())


def unwritable_results(trial: Trial) -> Figures:
    with ExitStack() as ending:
        broker = ending.enter_context(RedisServer(trial.folder / "broker"))
        store = ending.enter_context(RedisServer(trial.folder / "store"))
        port = free_port()
        shop = Shop(trial, ending, broker.url(), results=store.url(), http={"listen": f"127.0.0.1:{port}"})
        waits = []
        for task, arguments in (("work", [0]), ("retries", [])):  # stored by the writer, and by Celery's backend
            wait_until(lambda: _is_ready(port), 60.0, "the worker is ready")
            command(store, "REPLICAOF", "127.0.0.1", free_port())
            result, sent_at = shop.call(task, *arguments), now()
            wait_until(lambda: not _is_ready(port), 60.0, "the worker is not ready")
            waits.append(now() - sent_at)
            command(store, "REPLICAOF", "NO", "ONE")
            assert result.get(timeout=60) == 0
        wait_until(lambda: _is_ready(port), 60.0, "the worker is ready again")
    speed.at_most(max(waits), trial.promised(15.0), "seconds until it is not ready")
    return {"s until it is not ready": max(waits)}


def _is_ready(port: int) -> bool:
    try:
        build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/readyz", timeout=20.0).close()
    except HTTPError as exc:
        exc.close()
        return False
    return True


def _replicated(trial: Trial, ending: ExitStack, password: str | None = None) -> tuple[RedisServer, RedisServer]:
    """Start a master and its replica."""
    options = {
        "repl-diskless-sync-delay": "0",
        **({"requirepass": password, "masterauth": password} if password else {}),
    }
    master = ending.enter_context(RedisServer(trial.folder / "master", options=options))
    follows = {**options, "replicaof": ["127.0.0.1", str(master.port)]}
    replica = ending.enter_context(RedisServer(trial.folder / "replica", options=follows))
    _wait_for_replica(master)
    return master, replica


def _wait_for_replica(master: RedisServer) -> None:
    """Wait until the replica has all that was written so far."""
    with admin(master) as redis:
        offset = redis.info("replication")["master_repl_offset"]

        def has_caught_up() -> bool:
            replica = redis.info("replication").get("slave0", {})
            return (
                replica.get("state") == "online"
                and redis.execute_command("WAIT", 1, 1_000)
                and replica["offset"] >= offset
            )

        wait_until(has_caught_up, 60.0, "the replica has caught up")


def _behind_address(trial: Trial, ending: ExitStack) -> tuple[Shop, Proxy, RedisServer, RedisServer]:
    """Return a loaded shop on a managed service's address, that address, the master and the replica."""
    master, replica = _replicated(trial, ending)
    address = ending.enter_context(Proxy(master.port))
    shop = Shop(trial, ending, f"redis://127.0.0.1:{address.port}/0")
    shop.load()
    return shop, address, master, replica


def _behind_sentinel(
    trial: Trial, ending: ExitStack, password: str | None = None, count: int = 1
) -> tuple[Shop, Sentinel, RedisServer, RedisServer]:
    """Return a shop, the last of ``count`` sentinels, the master and the replica. One more sentinel is down."""
    master, replica = _replicated(trial, ending, password)
    protected = {"requirepass": password} if password else {}
    ports = []
    for number in range(count):
        sentinel = ending.enter_context(Sentinel(trial.folder / f"sentinel{number}", master, options=protected))
        ports.append(sentinel.port)
        with admin(sentinel) as redis:  # or a stall of the machine would cause a failover
            redis.sentinel_set(MASTER_NAME, "down-after-milliseconds", 30_000)
    login = f":{password}@" if password else ""
    urls = ";".join(f"sentinel://{login}127.0.0.1:{port}/0" for port in (free_port(), *ports))
    options = {"master_name": MASTER_NAME, "sentinel_kwargs": {"password": password}}
    settings = {
        **dict.fromkeys(("broker_url", "result_backend"), urls),
        **dict.fromkeys(("broker_transport_options", "result_backend_transport_options"), options),
    }
    url = f"sentinel://{login}127.0.0.1:{sentinel.port}/0?master_name={MASTER_NAME}&sentinel_password={password or ''}"
    return Shop(trial, ending, url, settings), sentinel, master, replica


def _begins_failover(sentinel: Sentinel) -> bool:
    try:
        command(sentinel, "SENTINEL", "FAILOVER", MASTER_NAME)
    except ResponseError:  # it has not seen the replica yet
        return False
    return True


def _wait_for_announcement(sentinel: Sentinel, master: RedisServer) -> float:
    """Wait until the sentinel has finished the failover to ``master``, and return the time."""
    with admin(sentinel) as redis:
        wait_until(lambda: redis.sentinel_master(MASTER_NAME)["port"] == master.port, 60.0, "the failover")
    return now()


@contextmanager
def _frozen(server: RedisServer) -> Iterator[None]:
    server.send(signal.SIGSTOP)
    try:
        yield
    finally:
        server.kill()
