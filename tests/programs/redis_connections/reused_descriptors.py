"""Sends two commands on one connection. Between them, readable sockets take the descriptors that have become free."""

import socket
import sys

from greenworker.app.remote.broadcast import Broadcast, ask
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.kombu import open_kombu
from greenworker.settings import Settings

with open_kombu(sys.argv[1], ConnectionOptions()) as connection:
    assert list(ask(connection, Broadcast("ping"), Settings(), timeout=0.2)) == []
    others = [each for _ in range(10) for each in socket.socketpair()]
    for each in others:
        each.send(b"x")
    assert list(ask(connection, Broadcast("ping"), Settings(), timeout=0.2)) == []
    assert not connection.transport.cycle.fds, "the closed channels are kept"
