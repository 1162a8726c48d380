"""An HTTPS server that keeps its connections open, and tells each caller which one it has used.

The last part of the path chooses the answer. Most are JSON, with the connection's number and the request's headers.
"""

from __future__ import annotations

import itertools
import json
import ssl
import threading
import time
from collections import Counter
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

TIMEOUT = 60.0  # seconds
LATENCY = 0.2  # seconds


class KeepAliveServer(ThreadingHTTPServer):
    """``certificates`` is a folder from ``trust.make_certificates``."""

    request_queue_size = 1024

    def __init__(self, certificates: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"https://localhost:{self.server_port}"
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(certificates / "for-private.pem", certificates / "server.key")
        self.numbers = itertools.count(1)
        self.open_connections: set[int] = set()
        self.last_used = 0  # the connection of the latest request
        self.requests: Counter[str] = Counter()  # by path
        self.changed = threading.Condition()
        self.released: set[str] = set()  # the paths whose held requests may go on
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError), self.context.wrap_socket(request, server_side=True) as secure:  # clients hang up
            Handler(secure, client_address, self)

    def release(self, path: str) -> None:
        """Answer the requests for this path, which ends with ``/held``."""
        with self.changed:
            self.released.add(path)
            self.changed.notify_all()

    def __exit__(self, *exc_info: object) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = TIMEOUT
    server: KeepAliveServer

    def handle(self) -> None:
        self.number = next(self.server.numbers)
        self.server.open_connections.add(self.number)
        super().handle()

    def finish(self) -> None:
        super().finish()
        # The server would close it only later, and a test that waits for that must not find it still open.
        self.connection.close()
        self.server.open_connections.remove(self.number)

    def do_POST(self) -> None:
        if self.path.endswith("/unread"):
            self.wfile.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
            return
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.changed:
            self.server.last_used = self.number
            self.server.requests[self.path] += 1
        action = self.path.rpartition("/")[2]
        if action == "drop":
            self.close_connection = True
        elif action == "hints":  # the response itself is still to come
            self.wfile.write(b"HTTP/1.1 103 Early Hints\r\nLink: </style.css>\r\n\r\n")
            self.rfile.peek(1)
            self.answer(late=True)
        elif action == "half":  # so is the rest of the body
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf")
            self.rfile.peek(1)
            self.wfile.write(b" a job")
        elif action == "surplus":
            self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n" + b"x" * 10_000)  # more than http.client buffers
        elif action == "held":
            with self.server.changed:
                self.server.changed.wait_for(lambda: self.path in self.server.released, TIMEOUT)
            self.answer()
        elif action == "large":
            self.answer(padding="x" * 4_000_000)
        elif action == "slow":
            time.sleep(LATENCY)
            self.answer()
        else:
            self.answer()
            self.close_connection = action == "last"

    def answer(self, **more: object) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = json.dumps({"connection": self.number, "headers": headers, **more}).encode()
        head = b"HTTP/1.1 200 OK\r\nSet-Cookie: session=secret\r\nContent-Length: %d\r\n\r\n" % len(body)
        self.wfile.write(head + body)

    def log_message(self, *args: Any) -> None:
        pass
