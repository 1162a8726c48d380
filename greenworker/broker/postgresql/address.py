"""A ``postgresql://`` URL: libpq's syntax and parameters, and two of our own."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, kombu_url
from greenworker.settings.secrets import mask_url

DEFAULT_SCHEMA = "greenworker"
_OWN_PARAMETERS = ("schema", "join_transaction")
_DEFAULTS = {
    "target_session_attrs": "read-write",  # of several hosts, find the primary
    "fallback_application_name": "greenworker",
    "keepalives_idle": "30",  # a listening connection is otherwise silent, and firewalls drop it
}


@record
class Address:
    """``name`` is for messages. ``joined_alias`` names the Django database whose transactions new tasks join."""

    url: str
    name: str
    schema: str
    joined_alias: str | None

    @property
    def parameters(self) -> Mapping[str, Any]:
        """libpq's parameters. Raise LoginRefusedError if the URL is invalid."""
        return _parameters(self.url, self.name)


def parse_address(url: str, section: str = "broker") -> Address:
    """Raise LoginRefusedError for an invalid schema name. ``section`` is where the settings have the URL."""
    base, query = _split(kombu_url(url))
    name = f"{section if section == 'broker' else 'store'} {mask_url(base)}"
    schema = query.get("schema", DEFAULT_SCHEMA)
    if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", schema):
        raise LoginRefusedError(f"{name}: schema: expected lowercase letters, digits and underscores, got {schema!r}")
    others = {key: value for key, value in query.items() if key not in _OWN_PARAMETERS}
    return Address(_joined(base, others), name, schema, query.get("join_transaction"))


def with_tls(url: str, connecting: ConnectionOptions) -> str:
    """Return ``url`` with the certificates of the settings, unless it names its own."""
    files = {"sslrootcert": connecting.tls_ca, "sslcert": connecting.tls_cert, "sslkey": connecting.tls_key}
    given = {key: file for key, file in files.items() if file}
    if not given:
        return url
    given["sslmode"] = "verify-full" if connecting.tls_verify else "require"
    if not connecting.tls_verify:
        given.pop("sslrootcert", None)  # with it, libpq would verify anyway
    elif not connecting.tls_ca:
        given["sslrootcert"] = "system"
    base, query = _split(url)
    return _joined(base, {**given, **query})


def _split(url: str) -> tuple[str, dict[str, str]]:
    login, at, location = url.rpartition("@")
    location, _, query = location.partition("?")
    return f"{login}{at}{location}", dict(parse_qsl(query.replace("+", "%2B")))


def _joined(base: str, query: Mapping[str, str]) -> str:
    return f"{base}?{urlencode(sorted(query.items()), quote_via=quote)}" if query else base


@functools.lru_cache(maxsize=100)
def _parameters(url: str, name: str) -> Mapping[str, Any]:
    from psycopg import ProgrammingError
    from psycopg.conninfo import conninfo_to_dict

    try:
        return {**_DEFAULTS, **conninfo_to_dict(url)}
    except ProgrammingError as exc:
        # libpq's other messages may quote the password.
        unknown = re.search(r'invalid URI query parameter: "\w+"', str(exc))
        reason = unknown[0] if unknown else "invalid URL: expected postgresql://user:password@host:5432/database"
        raise LoginRefusedError(f"{name}: {reason}") from None
