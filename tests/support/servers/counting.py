"""An HTTP server that counts its calls at once. ``/TAG/ACTION/SECONDS`` answers after that time.

With ``slow`` it is the headers that take so long, and with ``stream`` the body. With ``break``, the body is cut off.
With ``fail`` the status is 503, and ``redirect`` leads to the URL after ``?``. With ``busy`` it is 429, and what
follows the ``?`` is its Retry-After. Each TAG has figures of its own.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any


class Counts:
    def __init__(self) -> None:
        self.peaks: Counter[str] = Counter()
        self.running: Counter[str] = Counter()
        self.starts: dict[str, list[float]] = defaultdict(list)
        self.ends: dict[str, list[float]] = defaultdict(list)  # by the wall clock, like the journal's lines
        self._lock = threading.Lock()

    @contextmanager
    def counting(self, tag: str) -> Iterator[None]:
        with self._lock:
            self.starts[tag].append(time.monotonic())
            self.running[tag] += 1
            self.peaks[tag] = max(self.peaks[tag], self.running[tag])
        try:
            yield
        finally:
            with self._lock:
                self.ends[tag].append(time.time())
                self.running[tag] -= 1


class Serving:
    daemon_threads = True
    block_on_close = False
    request_queue_size = 4096

    def __init__(self, handler: type) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.counts = Counts()
        self.host = f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *exc_info: object) -> None:
        self.shutdown()
        self.server_close()


class CountingServer(Serving, ThreadingHTTPServer):
    """Beyond ``capacity`` calls at once, it answers 429."""

    def __init__(self, capacity: int = 1_000_000) -> None:
        super().__init__(Handler)
        self.capacity = capacity
        self.url = f"http://{self.host}"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        path, _, location = self.path.partition("?")
        tag, action, seconds = path.split("/")[-3:]
        counts = self.server.counts
        with suppress(OSError):  # the caller has given up
            with counts.counting(tag):
                is_refused = counts.running[tag] > self.server.capacity
                status = 429 if is_refused else {"fail": 503, "redirect": 302, "busy": 429}.get(action, 200)
                header = "Retry-After" if action == "busy" else "Location"
                head = f"HTTP/1.1 {status} OK\r\n{header}: {location}\r\nContent-Length: 2\r\n\r\no".encode()
                if action == "stream":
                    self.wfile.write(head)
                time.sleep(0 if is_refused else float(seconds))
            if action == "break":
                self.close_connection = True
                self.wfile.write(head)
                return
            self.wfile.write(b"k" if action == "stream" else head + b"k")

    def log_message(self, *args: Any) -> None:
        pass


class CountingMailServer(Serving, ThreadingTCPServer):
    """It has the tags ``connections`` and ``mails``."""

    def __init__(self) -> None:
        super().__init__(MailHandler)


class MailHandler(StreamRequestHandler):
    def handle(self) -> None:
        with self.server.counts.counting("connections"):
            self.wfile.write(b"220 ready\r\n")
            while (line := self.rfile.readline().lower()) and not line.startswith(b"quit"):
                if line.startswith(b"data"):
                    self.wfile.write(b"354 go on\r\n")
                    with self.server.counts.counting("mails"):
                        while self.rfile.readline() not in (b".\r\n", b""):
                            pass
                self.wfile.write(b"250 ok\r\n")
        self.wfile.write(b"221 bye\r\n")
