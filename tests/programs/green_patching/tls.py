"""Talks to a TLS server in the same process. Arguments: the case, and the server's certificate and key."""

import socket
import ssl
import sys
import threading
from pathlib import Path

import pytest

case, certificate, key = sys.argv[1:]
names, done = [], threading.Event()
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(certificate, key)
context.sni_callback = lambda peer, name, context: names.append(name)
listener = socket.create_server(("127.0.0.1", 0))
address = "localhost", listener.getsockname()[1]


def serve():
    with context.wrap_socket(listener.accept()[0], server_side=True):
        done.wait(30)


threading.Thread(target=serve, daemon=True).start()
try:
    if case == "certificate":
        assert ssl.get_server_certificate(address, timeout=30) == Path(certificate).read_text()
        assert names == ["localhost"]
    else:
        client = ssl._create_unverified_context().wrap_socket(socket.create_connection(address))
        client.setblocking(False)
        with pytest.raises(ssl.SSLWantWriteError):
            while client.send(bytes(16384)):
                pass
finally:
    done.set()
