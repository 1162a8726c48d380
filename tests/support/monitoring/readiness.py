"""Asks a worker's ``/readyz`` over a Unix socket, which also reaches into another network namespace."""

from __future__ import annotations

from pathlib import Path

import httpx

from tests.support.polling import wait_until


class Readiness:
    """Give the worker ``section`` as its ``[http]`` settings."""

    def __init__(self, folder: Path) -> None:
        self._path = str(folder / "http")
        self.section = {"listen": f"unix:{self._path}"}

    def ask(self, route: str = "/readyz") -> str:
        """Return the status code and the text of the response."""
        with httpx.Client(transport=httpx.HTTPTransport(uds=self._path, verify=False), timeout=15.0) as client:
            response = client.get(f"http://localhost{route}")
        return f"{response.status_code} {response.text}"

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.ask(), 45.0, f"/readyz says {text!r}", self.ask)
