"""A private RabbitMQ cluster of three nodes, each of which can be killed, drained or frozen."""

from __future__ import annotations

import fcntl
import os
import secrets
import signal
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.support.polling import wait_until
from tests.support.servers.rabbitmq import RabbitMQ, free_port

FAULTS = ("killed", "drained", "frozen")
NET_TICKTIME = 10  # seconds until the others give up on a frozen node; RabbitMQ's default is 60
RECOVERY_TIMEOUT = 120.0
START_LOCK = Path(tempfile.gettempdir()) / f"greenworker-tests-cluster-{os.getuid()}.lock"


class ClusterNode(RabbitMQ):
    """A node that shares its cookie and its epmd with the others."""

    def __init__(self, folder: Path, cookie: str, epmd_port: int) -> None:
        super().__init__(folder, f"net_ticktime = {NET_TICKTIME}")
        self.name = self._node
        self._cookie = cookie
        self._environment |= {
            "ERL_EPMD_PORT": str(epmd_port),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_RELAXED_COMMAND_CHECK": "1",  # or it refuses to exit while it still lists a killed node
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
                "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}"
            ),
        }

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the node's processes."""
        assert self.pid is not None
        os.killpg(self.pid, number)


class RabbitCluster:
    """Three nodes. A queue lives on, or is led by, the node through which it was declared."""

    def __init__(self, folder: Path) -> None:
        cookie, epmd_port = secrets.token_hex(16), free_port()
        self.nodes = [ClusterNode(folder / f"node{number}", cookie, epmd_port) for number in range(3)]

    def start(self) -> None:
        """Start the nodes and join them. Clusters take turns, because twelve nodes at once time out on two cores."""
        with START_LOCK.open("a") as lock, ThreadPoolExecutor() as threads:
            fcntl.flock(lock, fcntl.LOCK_EX)  # the test's timeout ends this wait
            list(threads.map(ClusterNode.start, self.nodes))
        for node in self.nodes[1:]:
            node.ctl("stop_app")
            node.ctl("join_cluster", self.nodes[0].name)
            node.ctl("start_app")

    def stop(self) -> None:
        """Kill all nodes, and then their epmd."""
        for node in self.nodes:
            node.kill()
        self.nodes[0].stop()

    def failover_list(self, url: str, first: int = 0) -> str:
        """Return ``url``, a URL of the first node, for all nodes in turn from number ``first``."""
        vhost = url.rpartition("/")[2]
        return " ".join(node.url_of(vhost) for node in (*self.nodes[first:], *self.nodes[:first]))

    def noticed_within(self, fault: str) -> float:
        """Return the seconds that the other nodes may take to notice the fault."""
        return 1.25 * NET_TICKTIME if fault == "frozen" else 0.0

    @contextmanager
    def without_first_node(self, fault: str) -> Iterator[None]:
        """Take the first node out of service in one of the ways in FAULTS, and bring it back afterwards."""
        node = self.nodes[0]
        begin, end = {
            "killed": (node.kill, node.start),
            "drained": (
                lambda: node.evaluate("rabbit_maintenance:drain()."),
                lambda: node.evaluate("rabbit_maintenance:revive()."),
            ),
            # Thawed, it would be a partition that has healed, which Mnesia does not recover from by itself.
            "frozen": (lambda: node.send(signal.SIGSTOP), lambda: (node.kill(), node.start())),
        }[fault]
        begin()
        try:
            yield
        finally:
            end()
            running = "length(rabbit_nodes:all_running())."
            wait_until(lambda: node.evaluate(running) == "3", RECOVERY_TIMEOUT, "the cluster is complete")
