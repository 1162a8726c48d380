"""The option ``database``, which makes one of the project's own databases the broker."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, urlencode

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

# Of Django's OPTIONS, those that are not libpq's.
_NOT_LIBPQ = frozenset(
    {"assume_role", "context", "cursor_factory", "isolation_level", "pool", "prepare_threshold", "server_side_binding"}
)


def check_database(alias: str, options: Mapping[str, Any]) -> None:
    """Raise ImproperlyConfigured unless ``alias`` can be the broker. ``options`` are the other ones."""
    if "broker" in options:
        raise ImproperlyConfigured('TASKS: expected either "database" or "broker" in OPTIONS; got both')
    if not isinstance(alias, str) or alias not in connections:
        raise ImproperlyConfigured(f'TASKS: expected an alias in DATABASES for "database"; got {alias!r}')
    if (vendor := connections[alias].vendor) != "postgresql":
        raise ImproperlyConfigured(
            f'TASKS: expected PostgreSQL for "database"; DATABASES["{alias}"] is {vendor}. '
            "Without that option, tasks go to the embedded broker"
        )


def broker_url_of(alias: str) -> str:
    """Return the URL of one of Django's databases."""
    database = connections[alias].settings_dict
    escape = functools.partial(quote, safe="")
    query = {key: value for key, value in database["OPTIONS"].items() if key not in _NOT_LIBPQ and value is not None}
    if role := database["OPTIONS"].get("assume_role"):
        query["options"] = f"{query.get('options', '')} -c role={role}".strip()
    host, port = str(database["HOST"] or ""), str(database["PORT"] or "")
    if not host or set(host) & set("/,:"):  # a socket's directory, several hosts, or IPv6
        query |= {key: value for key, value in (("host", host), ("port", port)) if value}
        host = port = ""
    login = escape(database["USER"] or "") + (f":{escape(str(database['PASSWORD']))}" if database["PASSWORD"] else "")
    url = f"postgresql://{login and f'{login}@'}{host}{port and f':{port}'}/{escape(database['NAME'] or '')}"
    query["django_database"] = alias
    return f"{url}?{urlencode(query, quote_via=quote)}"
