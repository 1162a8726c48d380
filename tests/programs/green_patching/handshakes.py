"""Interferes with a handshake while a native thread runs it. Arguments: the case, and the server's certificate, key."""

import os
import socket
import ssl
import sys
import threading

import gevent
import pytest
from gevent.monkey import get_original

from greenworker.green import handshakes
from greenworker.green.backends import get_backend
from tests.support.polling import wait_until

case, certificate, key = sys.argv[1:]
handshakes.cpu_count = lambda: 2
handshakes.offload_handshakes(get_backend("gevent"))

server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
server.load_cert_chain(certificate, key)
listener, silent = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
hub_thread = threading.get_native_id()
gate = get_original("_thread", "allocate_lock")()
gate.acquire()
seen = []


def connect(address, context, timeout):
    raw = socket.create_connection(address.getsockname(), timeout)
    return context.wrap_socket(raw, do_handshake_on_connect=False)


def hold(*message):
    """Hold the thread inside OpenSSL, then note whether the descriptor is still the same socket."""
    if threading.get_native_id() != hub_thread and not seen:
        seen.append("entered")
        gate.acquire(timeout=0.5 if case == "interrupt" else 30)
        seen.append(os.fstat(descriptor).st_ino == inode)


if case == "timeout":
    with pytest.raises(TimeoutError, match="The handshake operation timed out"):
        connect(silent, ssl._create_unverified_context(), 0.05).do_handshake()
    sys.exit()

gevent.spawn(connect(silent, ssl._create_unverified_context(), 60).do_handshake)  # the overlapping one
gevent.spawn(lambda: server.wrap_socket(listener.accept()[0], server_side=True))
context = ssl._create_unverified_context()
context._msg_callback = hold
client = connect(listener, context, 30)
descriptor, inode = client.fileno(), os.fstat(client.fileno()).st_ino


def shake():
    try:
        client.do_handshake()
    except (OSError, gevent.GreenletExit) as exc:
        seen.append(type(exc).__name__)
    finally:
        client.close()


task = gevent.spawn(shake)
wait_until(lambda: seen)
if case == "interrupt":
    task.kill(timeout=30)
else:
    client.close()
    gevent.sleep(0.01)  # gevent may close the descriptor in the loop's next iteration
    gate.release()
    task.join(30)
assert seen == ["entered", True, "GreenletExit" if case == "interrupt" else "OSError"], seen
assert client.fileno() == -1
