"""An HTTP server on loopback that stands in for the collectors of APM agents, and records what they send."""

from __future__ import annotations

import gzip
import importlib
import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from tests.support.servers.amqp_certificates import Certificates

NEW_RELIC_REPLIES = {"preconnect": {"redirect_host": "127.0.0.1"}, "connect": {"agent_run_id": "1"}}


class Sink(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests: list[tuple[str, bytes]] = []

    def bodies(self, part_of_path: str) -> list[bytes]:
        return [body for path, body in self.requests if part_of_path in path]


class _Handler(BaseHTTPRequestHandler):
    server: Sink

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Content-Encoding") == "br":  # which Sentry prefers if it is installed
            body = importlib.import_module("brotli").decompress(body)
        self.server.requests.append((self.path, gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body))
        method = parse_qs(urlsplit(self.path).query).get("method")
        reply = json.dumps({"return_value": NEW_RELIC_REPLIES.get(method[0])} if method else {}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_PUT = do_POST  # noqa: N815 - the names that http.server calls

    def log_message(self, *arguments: object) -> None:
        """Log nothing."""


@contextmanager
def open_sink(certificates: Certificates | None = None) -> Iterator[Sink]:
    """Run a sink during the block, with TLS if there are ``certificates``."""
    with Sink() as sink:
        if certificates is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificates.certificate, certificates.key)
            sink.socket = context.wrap_socket(sink.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=sink.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield sink
        finally:
            sink.shutdown()
