"""A reverse proxy that ends TLS, and serves an HTTP server on 127.0.0.1 under a path of its own."""

from __future__ import annotations

import http.client
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.servers.amqp_certificates import make_certificates

PREFIX = "/workers"
TIMEOUT = 30.0


@contextmanager
def reverse_proxy(target_port: int, folder: Path) -> Iterator[str]:
    """Yield the URL under which the target's / is served. The Host header is forwarded, as the manual asks."""

    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):  # a browser drops its connections when it leaves a page
                super().handle()

        def forward(self) -> None:
            if not self.path.startswith(f"{PREFIX}/"):
                self.send_error(404)
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with closing(http.client.HTTPConnection("127.0.0.1", target_port, timeout=TIMEOUT)) as target:
                target.request(self.command, self.path.removeprefix(PREFIX), body or None, dict(self.headers))
                response = target.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.read())

        do_GET = do_POST = forward  # noqa: N815 - the names that http.server calls

    made = make_certificates(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made.certificate, made.key)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"https://localhost:{server.server_port}{PREFIX}/"
        finally:
            server.shutdown()
