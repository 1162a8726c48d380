"""Construction of the HTTP server from the ``[http]`` settings."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from greenworker.errors import SettingsError
from greenworker.settings.credentials import resolve_secret
from greenworker.settings.model import HttpSettings
from greenworker.supervisor.supervisor import Supervisor
from greenworker.supervisor.web.access import Access
from greenworker.supervisor.web.overview import Overview
from greenworker.supervisor.web.routes import HttpRoutes
from greenworker.supervisor.web.server import HttpServer
from greenworker.supervisor.web.totals import Totals

logger = logging.getLogger(__name__)

MIN_TOKEN_LENGTH = 16


def open_server(http: HttpSettings, supervisor: Supervisor, environ: Mapping[str, str]) -> HttpServer:
    """Return a server for ``[http] listen`` that has not been started. Raise SettingsError if a setting is invalid."""
    assert http.listen is not None

    def find_token() -> str | None:
        given = supervisor.settings.http.token  # as of the last reload
        return None if given is None else resolve_secret("[http] token", given, environ)

    token = find_token()
    if token is not None and len(token) < MIN_TOKEN_LENGTH:
        raise SettingsError([f"[http] token: expected {MIN_TOKEN_LENGTH} characters or more, got {len(token)}"])
    certificate = None if http.tls_cert is None else Certificate(http.tls_cert, http.tls_key)
    if not http.listen.is_local and certificate is None:
        logger.warning("[http] token is sent unencrypted: set tls_cert, or terminate TLS in a proxy")
    totals = Totals()
    overview = Overview(supervisor, totals)

    def on_measures(measures: Mapping[str, Any]) -> None:
        totals.add(measures)
        totals.record_point(sum(child.report.running for child in supervisor.workers), overview.waiting)

    supervisor.on_measures = on_measures
    routes = HttpRoutes(overview, Access(http.listen, find_token), supervisor.request_reload)
    return HttpServer(http.listen, routes.answer, None if certificate is None else certificate.context)


class Certificate:
    """The server's TLS certificate. It is reloaded when its file changes, since certificates are renewed often."""

    def __init__(self, certificate: str, key: str | None) -> None:
        """Load the certificate and key. Raise SettingsError if they are unusable."""
        self._files = (certificate, key)
        try:
            self._changed_at = self._last_change()
            self._context = self._read()
        except (OSError, ssl.SSLError) as exc:
            names = " and ".join(filter(None, self._files))
            raise SettingsError([f"[http] tls_cert: expected a certificate and its key in {names}: {exc}"]) from None

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for the next connection."""
        try:
            if self._changed_at != (changed_at := self._last_change()):
                self._changed_at = changed_at
                self._context = self._read()
                logger.info("Reloaded [http] tls_cert")
        except (OSError, ssl.SSLError) as exc:  # perhaps only one of the two files has been replaced so far
            logger.warning("[http] tls_cert has changed but cannot be loaded; keeping the old certificate: %s", exc)
        return self._context

    def _read(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*self._files)
        return context

    def _last_change(self) -> float:
        return max(Path(file).stat().st_mtime for file in self._files if file is not None)
