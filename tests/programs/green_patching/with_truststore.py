"""Makes HTTPS requests with truststore. Arguments: green or child, and the server's certificate and key."""

import os
import socket
import ssl
import sys
import threading
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import httpx
import pytest
import requests
import truststore

from greenworker.green import unpatching

where, certificate, key = sys.argv[1:]
authority = os.environ["SSL_CERT_FILE"] = str(Path(certificate).with_name("ca.pem"))
os.environ["no_proxy"] = "*"
server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
server.load_cert_chain(certificate, key)
if "sitecustomize" not in os.environ:
    truststore.inject_into_ssl()
from_import = ssl.create_default_context()
assert type(from_import) is truststore.SSLContext
if where == "child":
    unpatching.undo()
listener = socket.create_server(("127.0.0.1", 0))
url = f"https://127.0.0.1:{listener.getsockname()[1]}/"


def serve():
    while True:
        with suppress(OSError), server.wrap_socket(listener.accept()[0], server_side=True) as peer:
            peer.recv(65536)
            peer.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok")


threading.Thread(target=serve, daemon=True).start()
assert urlopen(url, timeout=30).read() == b"ok"
assert requests.get(url, verify=authority, timeout=30).text == "ok"
for context in from_import, truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT):
    context.verify_mode = ssl.CERT_REQUIRED
    assert httpx.get(url, verify=context, timeout=30).text == "ok"
    with pytest.raises(ssl.SSLCertVerificationError):
        context.wrap_socket(socket.create_connection(listener.getsockname()), server_hostname="wrong.invalid")

    plain = socket.create_connection(listener.getsockname())
    with context.wrap_socket(plain, server_hostname="localhost", do_handshake_on_connect=False) as client:
        assert isinstance(client, ssl.SSLSocket)
        client.setblocking(False)
        client.do_handshake(block=True)
        assert client.gettimeout() == 0
        client.setblocking(True)
        client.sendall(b"GET")
        assert client.read(len=4) == b"HTTP"
os._exit(0)  # as a child does
