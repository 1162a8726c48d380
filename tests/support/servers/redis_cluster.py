"""A Redis Cluster on this machine, and commands for the administration of servers."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import redis

from tests.support.polling import wait_until
from tests.support.servers.rabbitmq import free_port
from tests.support.servers.redis_server import RedisServer

LAST_SLOT = 16_383


def admin(server: RedisServer) -> Any:
    """Return a client that is logged in to ``server``."""
    return redis.Redis("127.0.0.1", server.port, password=server.options.get("requirepass"), socket_timeout=30.0)


def command(server: RedisServer, *arguments: object) -> Any:
    """Run a command on ``server``, and return its reply as redis-py leaves it for commands that it does not know."""
    with admin(server) as client:
        return client.execute_command(*arguments)


def start_cluster(folder: Path, ending: ExitStack, count: int, node_timeout: float = 15.0) -> list[RedisServer]:
    """Start ``count`` nodes that know each other. The first has all slots."""
    nodes = []
    for number in range(count):
        options = {
            "cluster-enabled": "yes",
            "cluster-port": str(free_port()),
            "cluster-node-timeout": str(int(node_timeout * 1000)),
            "repl-diskless-sync-delay": "0",
        }
        nodes.append(ending.enter_context(RedisServer(folder / f"node{number}", options=options)))
        command(nodes[-1], "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
    command(nodes[0], "CLUSTER", "ADDSLOTSRANGE", 0, LAST_SLOT)
    for number, node in enumerate(nodes):
        for other in nodes[:number]:
            command(node, "CLUSTER", "MEET", "127.0.0.1", other.port, other.options["cluster-port"])

    def is_up(node: RedisServer) -> bool:
        known = command(node, "CLUSTER", "NODES")
        is_met = known.count(b" connected") == count and b"handshake" not in known
        return is_met and b"cluster_state:ok" in command(node, "CLUSTER", "INFO")

    wait_until(lambda: all(map(is_up, nodes)), 60.0, "the cluster is up")
    return nodes


def move_slot(key: str, source: RedisServer, target: RedisServer) -> None:
    """Move the slot of ``key`` with all its keys, as resharding does."""
    slot = command(source, "CLUSTER", "KEYSLOT", key)
    source_id, target_id = (command(node, "CLUSTER", "MYID") for node in (source, target))
    command(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", source_id)
    command(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
    while keys := command(source, "CLUSTER", "GETKEYSINSLOT", slot, 100):
        command(source, "MIGRATE", "127.0.0.1", target.port, "", 0, 20_000, "KEYS", *keys)
    for node in (target, source):
        command(node, "CLUSTER", "SETSLOT", slot, "NODE", target_id)
