"""Servers on loopback that each fail in one way, as a crawler or a sender of webhooks meets them."""

import socket
import ssl
import struct
import threading
from contextlib import ExitStack, contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

from tests.support.servers.amqp_certificates import make_certificates
from tests.support.servers.rabbitmq import free_port

UNRESOLVABLE = ".".join(["no-such-host-" * 4 + "x"] * 4 + ["y" * 42])  # too long for a query, so none is sent


def _answer(status, headers="", body=""):
    return f"HTTP/1.1 {status} X\r\n{headers}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()


ANSWERS = {
    "healthy": _answer(200),
    "garbage": b"SSH-2.0-OpenSSH\r\n\r\n",
    "closed": b"",
    "redirects": _answer(302, "Location: /again\r\n"),
    **{str(status): _answer(status) for status in (400, 403, 404, 410, 500, 503)},
}
TLS_KINDS = ("certificate", "handshake")
KINDS = (*ANSWERS, *TLS_KINDS, "reset", "silent", "silent_handshake")


class Handler(BaseRequestHandler):
    def handle(self):
        kind = self.server.kind
        with suppress(OSError):  # the client has given up
            if kind == "certificate":
                self.server.context.wrap_socket(self.request, server_side=True).close()
                return
            self.request.recv(65_536)
            if kind == "reset":
                self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                self.request.close()
            elif kind.startswith("silent"):
                while self.request.recv(65_536):
                    pass
            else:
                self.request.sendall(ANSWERS["400" if kind == "handshake" else kind])


class Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128


@contextmanager
def bad_hosts(folder):
    """Yield a URL for each of KINDS, for "refused" and for "unresolved"."""
    certificates = make_certificates(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.certificate, certificates.key)
    urls = {"unresolved": f"http://{UNRESOLVABLE}/"}
    with ExitStack() as stack:
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", free_port()))
        urls["refused"] = f"http://127.0.0.1:{closed.getsockname()[1]}/"
        for kind in KINDS:
            server = stack.enter_context(Server(("127.0.0.1", free_port()), Handler))
            server.kind, server.context = kind, context
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(server.shutdown)
            scheme = "https" if kind.endswith(TLS_KINDS) else "http"
            urls[kind] = f"{scheme}://127.0.0.1:{server.server_address[1]}/"
        yield urls
