"""Parsing of Redis URLs: the server or its sentinels, the credentials, and the database.

    redis://[[user]:password@]host[:port][/database]          rediss:// is the same over TLS
    redis+socket://[[user]:password@]/path/to/socket[?virtual_host=database]
    sentinel://[[user]:password@]host[:port];host[:port][/database]?master_name=NAME[&tls=yes]

In a sentinel URL, the user and password are for Redis itself. The sentinels' credentials are the query parameters
``sentinel_username`` and ``sentinel_password``. As in kombu, ``credential_provider=module.Class`` replaces the user and
password.
"""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, unquote

from greenworker.base.records import record
from greenworker.settings.urls import is_encrypted

REDIS_PORT, SENTINEL_PORT = 6379, 26379


@record
class Login:
    """The credentials of a Redis ACL user, or just a password. ``provider`` names a redis-py CredentialProvider."""

    username: str | None = None
    password: str | None = None
    provider: str | None = None


@record
class RedisAddress:
    """A parsed URL. If ``master_name`` is set, ``hosts`` are sentinels. ``path`` is set for a unix socket."""

    hosts: tuple[tuple[str, int], ...]
    database: int = 0
    login: Login = Login()
    tls: bool = False
    path: str | None = None
    master_name: str | None = None
    sentinel_login: Login = Login()


def parse_address(url: str) -> RedisAddress:
    """Parse a Redis URL. Raise ValueError if it is invalid; the error never quotes the URL."""
    scheme, _, rest = url.partition("://")
    user_part, _, location = rest.rpartition("@")  # as in mask_url: a password may contain any character
    location, _, query_text = location.partition("?")
    query = dict(parse_qsl(query_text))
    provider = query.get("credential_provider")
    login = Login(provider=provider) if provider else _login(*user_part.partition(":")[::2])
    if scheme.lower() == "redis+socket":
        if not location.startswith("/"):
            raise ValueError("expected the absolute path of a socket: redis+socket:///path/to/socket")
        database = _database(query.get("virtual_host") or query.get("db") or "")
        return RedisAddress((), database, login, path=unquote(location))
    hosts_text, _, path = location.partition("/")
    if scheme.lower() != "sentinel":
        host = _host(hosts_text, REDIS_PORT)
        return RedisAddress((host,), _database(path or query.get("db", "")), login, tls=scheme.lower() == "rediss")
    master_name = query.get("master_name")
    if not master_name:
        raise ValueError("expected it to end in ?master_name=NAME, the name of the master in the sentinels")
    return RedisAddress(
        tuple(_host(text, SENTINEL_PORT) for text in re.split("[;,]", hosts_text)),
        _database(path),
        login,
        tls=is_encrypted(url),
        master_name=master_name,
        sentinel_login=_login(query.get("sentinel_username", ""), query.get("sentinel_password", "")),
    )


def _login(username: str, password: str) -> Login:
    return Login(unquote(username) or None, unquote(password) or None)


def _host(text: str, default_port: int) -> tuple[str, int]:
    match = re.fullmatch(r"(\[[^\]]*\]|[^:]*)(?::(\d+))?", text)
    if match is None:
        raise ValueError("expected host or host:port")
    return match[1].strip("[]") or "localhost", int(match[2] or default_port)


def _database(path: str) -> int:
    number = unquote(path).strip("/")
    if number and not number.isdecimal():
        raise ValueError("expected a database number after the last /, such as redis://host:6379/0")
    return int(number or 0)
