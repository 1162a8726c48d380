"""Puts the HTTP server together, as ``[http]`` in the settings says."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from greenworker.errors import SettingsError
from greenworker.settings.credentials import secret
from greenworker.settings.model import HttpSettings
from greenworker.supervisor.supervisor import Supervisor
from greenworker.supervisor.web.access import Access
from greenworker.supervisor.web.overview import Overview
from greenworker.supervisor.web.routes import Site
from greenworker.supervisor.web.server import HttpServer
from greenworker.supervisor.web.totals import Totals

logger = logging.getLogger(__name__)

SHORTEST_TOKEN = 16


def open_server(http: HttpSettings, supervisor: Supervisor, environ: Mapping[str, str]) -> HttpServer:
    """A server for ``[http] listen``, not started. Raises SettingsError."""
    assert http.listen is not None

    def find_token() -> str | None:
        given = supervisor.settings.http.token  # as it is after the last reload
        return None if given is None else secret("[http] token", given, environ)

    token = find_token()
    if token is not None and len(token) < SHORTEST_TOKEN:
        raise SettingsError([f"[http] token: expected {SHORTEST_TOKEN} characters or more, got {len(token)}"])
    certificate = None if http.tls_cert is None else Certificate(http.tls_cert, http.tls_key)
    if not http.listen.is_local and certificate is None:
        logger.warning("[http] token can be read on its way, for there is no tls_cert: set it, or have a proxy do TLS")
    totals = Totals()
    overview = Overview(supervisor, totals)

    def take(measures: Mapping[str, Any]) -> None:
        totals.add(measures)
        totals.note(sum(child.report.running for child in supervisor.workers), overview.waiting)

    supervisor.on_measures = take
    site = Site(overview, Access(http.listen, find_token), supervisor.renew)
    return HttpServer(http.listen, site.answer, None if certificate is None else certificate.context)


class Certificate:
    """The server's certificate, read again when its file has changed: such files are renewed every few weeks."""

    def __init__(self, certificate: str, key: str | None) -> None:
        """Raises SettingsError if they cannot be used."""
        self._files = (certificate, key)
        try:
            self._changed_at = self._last_change()
            self._context = self._read()
        except (OSError, ssl.SSLError) as exc:
            names = " and ".join(filter(None, self._files))
            raise SettingsError([f"[http] tls_cert: expected a certificate and its key in {names}: {exc}"]) from None

    def context(self) -> ssl.SSLContext:
        """What the next connection is to use."""
        try:
            if self._changed_at != (changed_at := self._last_change()):
                self._changed_at = changed_at
                self._context = self._read()
                logger.info("[http] tls_cert was read again")
        except (OSError, ssl.SSLError) as exc:  # perhaps one of the two files is new, and the other will be soon
            logger.warning("[http] tls_cert has changed, and cannot be used; the old one goes on: %s", exc)
        return self._context

    def _read(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*self._files)
        return context

    def _last_change(self) -> float:
        return max(Path(file).stat().st_mtime for file in self._files if file is not None)
