"""The state that libraries are known to keep for themselves, and why concurrent runs may share it.

Each row has a scope, a regular expression for names of modules or classes, and a reason. The scope says how much is
ignored: a whole package, the instances of a class, or only the attributes and items that match ``key``.
That last scope is PLACE. SCRATCH also ignores all that is below the place, unless the project reads or writes it.

Rule: a row covers no more than its reason does. A client's credentials, headers and cookies stay under examination.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable
from typing import NamedTuple


class Scope(enum.Enum):
    """What a row leaves out of the examination."""

    PACKAGE = enum.auto()  # the comparison does not look into these modules, or into instances of their classes
    CLASS = enum.auto()  # the comparison does not look into instances of these classes, or of their subclasses
    LENT_BY_POOL = enum.auto()  # even the project's own assignments to these objects do not count
    PLACE = enum.auto()  # a change of this attribute or item does not count
    SCRATCH = enum.auto()  # a change at or below this place does not count, unless the project reads or writes it


class Row(NamedTuple):
    """One piece of harmless state. ``owner`` and ``key`` are regular expressions.

    ``owner`` matches the start of a module's name or of "package.Class". ``key`` matches the whole name of an attribute
    or the key of an item, and by default any.
    """

    scope: Scope
    owner: str
    reason: str
    key: str = "(?s).*"  # With "(?s)", the dot also matches a line break.


ROWS = (
    Row(
        Scope.PACKAGE,
        r"_*(greenworker|gevent|eventlet|kombu|amqp|billiard|threading|multiprocessing|concurrent|asyncio)\b",
        "The worker's machinery keeps track of concurrent runs.",
    ),
    Row(
        Scope.PACKAGE,
        r"_*(weakref(set)?|(frozen_)?importlib|typing|psycopg2\.extensions)\b",
        "These register objects, modules and types on first use.",
    ),
    Row(
        Scope.PACKAGE,
        r"_*(prometheus_client|sentry_sdk|opentelemetry|ddtrace|datadog|newrelic|elasticapm)\b",
        "Telemetry collects the figures of all runs.",
    ),
    Row(
        Scope.PACKAGE,
        r"_*(pytest\w*|pluggy|coverage|unittest|responses|requests_mock|respx|fakeredis|moto)\b",
        "The tools of tests record calls, and are absent in production.",
    ),
    Row(
        Scope.PACKAGE,
        r"(pymongo|sqlalchemy\.pool|django\.core\.cache\.backends)\b",
        "These manage pools and caches for many threads.",
    ),
    Row(Scope.CLASS, r".*(Pool|PoolManager|Queue|BaseCache)$", "Pools, queues and caches are made for sharing."),
    Row(Scope.CLASS, r"aiohttp\.BaseConnector$", "This is aiohttp's pool."),
    Row(Scope.CLASS, r".*(AdaptersMap$|enum\.)", "psycopg's adapters and enumerations cache their lookups."),
    Row(
        Scope.CLASS,
        r"\w*sqlalchemy\..*(Cache|Registry|Dispatch|Attribute)$",
        "SQLAlchemy caches statements and mappings, and registers listeners and sessions.",
    ),
    Row(
        Scope.LENT_BY_POOL,
        r"sqlalchemy\.(ConnectionPoolEntry|_ConnectionRecord)$",
        "A pool lends an entry to only one run.",
    ),
    Row(Scope.PLACE, r"cachetools\.|\w+\.LRUCache", "The order of such a cache changes with each read."),
    Row(Scope.PLACE, r"logging$", "It lists all handlers, to close them at exit.", key="_handlerList"),
    Row(
        Scope.PLACE,
        r"paramiko\.",
        "It lists and numbers the threads of all connections.",
        key="_active_threads|_g_thread_counter",
    ),
    Row(
        Scope.PLACE,
        r"http\.CookieJar$",
        "A load balancer's cookie chooses a server, and identifies no customer.",
        key=r"(?i)(AWS[AE]LB|__?cf|GCI?LB|BIGip|.*Affinity|SERVERID|INGRESSCOOKIE|route|incap_|ak_bmsc|bm_).*",
    ),
    Row(
        Scope.PLACE,
        # Only Azure's own wrapper is covered. A policy that the project passes in may serve other clients too.
        r"azure\._SansIOHTTPPolicyRunner$",
        "Creating a blob's client rebuilds the parent client's chain of HTTP policies, with the same transport.",
        key="next",
    ),
    Row(
        Scope.PLACE,
        r"django_ses$",
        "Its throttle keeps the times at which any run has sent a mail.",
        key="recent_send_times",
    ),
    Row(
        Scope.SCRATCH,
        r"playhouse\.PooledDatabase$",
        "peewee's pool lends each of its connections to only one run.",
        key="_connections|_in_use|_heap_counter",
    ),
    Row(
        Scope.SCRATCH,
        r"twilio\.HttpClient$",
        "It keeps the last request and response for tests, and returns the response without a wait.",
        key="_test_only_last_(request|response)",
    ),
    Row(
        Scope.SCRATCH,
        r"(markdown\w*|mistune|bleach|html5lib|html2text|pybars|ply|pyparsing|cssutils)(\.|$)",
        "Text processors keep scratch data, but never wait.",
    ),
    Row(
        Scope.SCRATCH,
        # Any module is covered, because libraries copy this code from Python's uuid or from the package uuid6.
        r"module\.module$",
        "A generator of ordered UUIDs keeps its last one, so that the next is larger.",
        key=r"_last_(timestamp|(timestamp|counter)_v\d|v\d_timestamp)",
    ),
    Row(
        Scope.SCRATCH,
        r"ulid\.|snowflake\.SnowflakeGenerator$",
        "These generators of ordered ids do the same.",
        key="prev_(timestamp|randomness)|_ts|_seq",
    ),
    Row(
        Scope.SCRATCH,
        r"django\.db\.models\.fields\.related_descriptors$|type\.type$",  # The class is Django's UpdateQuery.
        "Each instance of a django-multitenant model wraps these again. The wrappers ask the thread for its tenant.",
        key="create_forward_many_to_many_manager|update_batch",
    ),
    Row(
        Scope.SCRATCH,
        r"llama_index\.CallbackManager$",
        "It collects the ids of events, only for the handlers that trace them.",
        key="_trace_map",
    ),
)


def _compile_rows(scope: Scope) -> list[tuple[re.Pattern[str], re.Pattern[str]]]:
    rows = [row for row in ROWS if row.scope is scope]
    return [(re.compile(row.owner), re.compile(row.key)) for row in rows]


_PATTERNS = {scope: _compile_rows(scope) for scope in Scope}


def is_bookkeeping(scope: Scope, owners: Iterable[str], key: object = "") -> bool:
    """Return whether a row of this scope covers the key in any of these modules or classes."""
    for owner in owners:
        for owner_pattern, key_pattern in _PATTERNS[scope]:
            if owner_pattern.match(owner) and key_pattern.fullmatch(str(key)):
                return True
    return False
