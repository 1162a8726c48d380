"""A ``postgresql://`` URL: libpq's syntax and parameters, and a few of our own."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, kombu_url
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import split_postgresql

DEFAULT_SCHEMA = "greenworker"
_OWN_PARAMETERS = ("schema", "join_transaction", "django_database", "password_provider")
_DEFAULTS = {
    "target_session_attrs": "read-write",  # of several hosts, find the primary
    "fallback_application_name": "greenworker",
    "keepalives_idle": "30",  # a listening connection is otherwise silent, and firewalls drop it
}


@record
class Address:
    """``name`` is for messages. ``joined_alias`` names the Django database whose transactions new tasks join.

    Each connect takes its parameters from the Django database ``django_alias``, and its password from the function
    ``password_provider``.
    """

    url: str
    name: str
    schema: str
    joined_alias: str | None
    django_alias: str | None
    password_provider: str | None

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
    return Address(
        _joined(base, others),
        name,
        schema,
        joined_alias=query.get("join_transaction") or None,
        django_alias=query.get("django_database") or None,
        password_provider=query.get("password_provider") or None,
    )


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
    start, hosts, end = split_postgresql(url)
    # Messages should show the brackets that kombu_url removes.
    hosts = re.sub(r"(?<![^,])\w*%3A[^,:]*", lambda host: f"[{host[0].replace('%3A', ':')}]", hosts)
    path, _, text = end.partition("?")
    query: dict[str, str] = {}
    for key, value in parse_qsl(text.replace("+", "%2B"), keep_blank_values=True):
        if key == "ssl" and value == "true" and query.get("sslmode") in {"disable", "allow", "prefer"}:
            del query["sslmode"]  # the later one counts, but _joined sorts them
        # For these, a blank overrides the environment. libpq would refuse most others when it connects.
        if value or key in {"host", "hostaddr", "port", "dbname", "user", "password", "options", "application_name"}:
            query[key] = value
    return f"{start}{hosts}{path}", query


def _joined(base: str, query: Mapping[str, str]) -> str:
    return f"{base}?{urlencode(sorted(query.items()), quote_via=quote)}" if query else base


@functools.lru_cache(maxsize=100)
def _parameters(url: str, name: str) -> Mapping[str, Any]:
    from psycopg import ProgrammingError
    from psycopg.conninfo import conninfo_to_dict

    try:
        parameters = {**_DEFAULTS, **conninfo_to_dict(url)}
        if not re.fullmatch(r"[\d\s,+]*", str(parameters.get("port", ""))):
            raise ValueError("invalid port")  # it is the password if the host was forgotten
        return parameters
    except (ProgrammingError, ValueError) as exc:
        # libpq's other messages may quote the password.
        unknown = re.search(r'invalid URI query parameter: "\w+"', str(exc))
        reason = unknown[0] if unknown else "invalid URL: expected postgresql://user:password@host:5432/database"
        raise LoginRefusedError(f"{name}: {reason}") from None
