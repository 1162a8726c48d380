"""Recognizes the error of a database server that has no free connection, in any of the server's languages."""

from __future__ import annotations

import re

POSTGRESQL_CODE = "53300"
MYSQL_CODES = (1040, 1203)  # for the server, and for the user
# libpq gives no code for a failure to connect (https://github.com/psycopg/psycopg/issues/1188), and the server words
# the message in the language of its lc_messages. These cover its limits for all clients, a role and a database.
PHRASES = (
    "too many (clients|connections)|remaining connection slots",
    "max_user_connections|no more connections allowed",  # MySQL's limit for an account, and PgBouncer
    "(?-i:SUPERUSER)|pg_use_reserved_connections",  # the reserved connections from PostgreSQL 16 on, in any language
    "zu viele Verbindungen|verbleibenden Verbindungen",  # German
    "demasiad[oa]s (clientes|conexiones)|conexiones restantes",  # Spanish
    "trop de (clients|connexions)|connexions restants",  # French
    "tropp[ie] (client|connessioni)|rimanenti slot",  # Italian
    "f.{1,2}r m.{1,2}nga (klienter|uppkopplingar)|resterande anslutning",  # Swedish, in any encoding
    "слишком много (клиентов|подключений)|оставшиеся слоты",  # Russian
    "багато (клієнтів|підключень)|слоти підключень",  # Ukrainian
    "ბევრი (კლიენტი|კავშირი)",  # Georgian
    "(クライアント数|接続)が多すぎ|残りの接続",  # Japanese
    "최대 (동시 )?접속|남은 연결",  # Korean
    "太多的客户|连接太多|保留的连接",  # Chinese
)
_MESSAGE = re.compile("|".join(PHRASES), re.IGNORECASE)


def is_server_full(error: BaseException) -> bool:
    """Return whether a driver has failed to connect because the server, the role or the database is at its limit."""
    code = error.args[0] if error.args else None
    if type(code) is int and code in MYSQL_CODES:
        return True
    if getattr(error, "sqlstate", None) == POSTGRESQL_CODE:  # asyncpg does not use libpq
        return True
    return bool(_MESSAGE.search(str(error)))
