"""Stands in for the HTTP services of many clients at once. It answers with the customer that the request names."""

from __future__ import annotations

import json
import re
import time
from http.server import BaseHTTPRequestHandler
from typing import Any

LATENCY = 0.1  # seconds
CUSTOMER = re.compile(r"(examined|customer-[a-z0-9_]+)-\d+")


class Api(BaseHTTPRequestHandler):
    """One answer has the fields and headers that any of the clients needs."""

    protocol_version = "HTTP/1.1"

    def answer(self) -> None:
        request = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        found = CUSTOMER.search(f"{self.path} {request}")
        customer = found[0] if found else ""
        fields = dict.fromkeys(["id", "sid", "name", "MessageId"], customer)
        others = {"ok": True, "Item": {"id": {"S": customer}}, "SendQuota": {"MaxSendRate": 100}}
        body = json.dumps(fields | others).encode()
        time.sleep(LATENCY)
        self.send_response(201 if self.command == "PUT" else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", customer)
        self.send_header("X-Amzn-RequestId", customer)
        self.send_header("X-Elastic-Product", "Elasticsearch")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = do_PUT = answer  # noqa: N815

    def log_message(self, *args: Any) -> None:
        pass
