"""Stands in for a model provider with quotas of requests and of tokens for each account: GET /ACCOUNT/TOKENS.

It is as strict as such a service can be: it counts in a sliding window, from when a call arrives.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple


class Call(NamedTuple):
    at: float
    account: str
    tokens: int


@dataclass
class Provider:
    requests: int
    tokens: int
    period: float
    url: str = ""
    served: list[Call] = field(default_factory=list)
    refused: list[Call] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def admit(self, account: str, tokens: int) -> bool:
        with self._lock:
            call = Call(time.monotonic(), account, tokens)
            recent = [each.tokens for each in self.calls_of(account) if each.at > call.at - self.period]
            fits = len(recent) < self.requests and sum(recent) + tokens <= self.tokens
            (self.served if fits else self.refused).append(call)
            return fits

    def calls_of(self, account: str) -> list[Call]:
        return [each for each in list(self.served) if each.account == account]

    def use(self, account: str) -> float:
        """Return the share of the binding quota that was used, without the lead that the first period may take."""
        calls = self.calls_of(account)
        steady = [each for each in calls if each.at > calls[0].at + self.period]
        periods = (steady[-1].at - steady[0].at) / self.period
        counted = steady[:-1]
        return max(len(counted) / self.requests, sum(each.tokens for each in counted) / self.tokens) / periods


@contextmanager
def metered_provider(requests: int, tokens: int, period: float) -> Iterator[Provider]:
    provider = Provider(requests, tokens, period)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            _, account, amount = self.path.split("/")
            self.send_response(204 if provider.admit(account, int(amount)) else 429)
            self.end_headers()

        def log_message(self, *args: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 1_024

    with Server(("127.0.0.1", 0), Handler) as server:
        provider.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield provider
        finally:
            server.shutdown()
