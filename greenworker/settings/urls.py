"""The table of brokers by URL scheme, the kinds for URL settings, and the file paths in SQLite URLs.

As in ``kinds``, error messages never quote any part of the URL.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote

from greenworker.base.records import record
from greenworker.settings.kinds import ValueKind
from greenworker.settings.secrets import MASK

EMBEDDED = "sqlite"
POSTGRESQL = "postgresql"
SENTINEL = "sentinel"
RPC = "rpc"
NO_RESULTS = "none"
_CELERY_BACKEND_SCHEMES = (  # the part before ://, or before the + as in db+postgresql
    *("arangodb", "azureblockblob", "cache", "cassandra", "consul", "cosmosdbsql", "couchbase", "couchdb", "db"),
    *("dynamodb", "elasticsearch", "file", "gs", "mongodb", "s3"),
)

_SPLIT = re.compile(r"\s*;\s*(?=[A-Za-z][A-Za-z0-9+.\-]*://)|\s+")
_COMMA = re.compile(r",\s*[A-Za-z][A-Za-z0-9+.\-]*://")
_URL = re.compile(r"(?P<scheme>[A-Za-z][A-Za-z0-9+.\-]*)://(?P<rest>[^\s]*)")
_CLASS_URL = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*://\S*")
_HOST = re.compile(r"(?:\[[0-9A-Fa-f:.%]+\]|[^:\[\]#]*)(?::(?P<port>.*))?")
_MASKED = re.compile(rf"(?://|[:=#&?]){re.escape(MASK)}(?=[@&#,;/?\s]|$)")  # wherever mask_url puts the mask
_ANOTHER_URL = re.compile(r"[\s,;][A-Za-z][A-Za-z0-9+.\-]*://")
_LIBPQ_HOST = r"(?:\[[^\]/@]+\]|[^\[:,/?@]*)(?::\d*)?"
# The start of a query, unlike a ? in a password: a parameter's name after the login or the hosts, or part of a login.
_LIBPQ_QUERY = re.compile(r"[^@/]*?\?(?=(?:[^@]*&)?(?:user|password|sslpassword)=)|[^@/]*[@/].*?\?(?=[a-z_]{3,}=)")
# Valid hosts and a database whose name has an @. With a port or a path after that @, it would end a password.
_LIBPQ_DATABASE = re.compile(rf"((?:[^/]*@)?){_LIBPQ_HOST}(?:,{_LIBPQ_HOST})*/[^/]*@[^/:]*")
_MAX_PORT = 65_535
_ONE_POSTGRESQL_URL = "one PostgreSQL URL; for failover, list its hosts: postgresql://user@one,two/database"
_PASSWORD_HINT = "in a password, write @ : / ? % as %40 %3A %2F %3F %25"


def _check_hosts(scheme: str, rest: str, expected: str) -> None:
    """Raise ValueError if a host or port is invalid. ``rest`` is the part of the URL after ://."""
    hosts = re.split(r"[/?]", rest, maxsplit=1)[0].rpartition("@")[2]
    for host in re.split(r"[,;]", hosts):
        match = _HOST.fullmatch(host)
        if match is None:
            raise ValueError(expected)
        port = match["port"]
        if port is not None and not (re.fullmatch(r"[0-9]{1,5}", port) and 1 <= int(port) <= _MAX_PORT):
            raise ValueError(f"a URL with a port from 1 to {_MAX_PORT}, or no port ({_PASSWORD_HINT})")


def _check_redis(scheme: str, rest: str, expected: str) -> None:
    _check_hosts(scheme, rest, expected)
    if scheme == "redis+socket":
        return
    location, _, query = rest.rpartition("@")[2].partition("?")
    database = location.partition("/")[2].strip("/")
    if database and not database.isdecimal():
        raise ValueError("a URL that ends in a database number, such as redis://host:6379/0")
    if scheme == SENTINEL and "master_name=" not in query:
        raise ValueError("a Sentinel URL that ends in ?master_name=NAME, the name of the monitored master")


def _check_postgresql(scheme: str, rest: str, expected: str) -> None:
    """libpq also allows any host in brackets, and an empty port."""
    hosts = split_postgresql(f"{scheme}://{rest}")[1]
    _check_hosts(scheme, re.sub(r"\[[^\]]+\]|:(?=,|$)", "", hosts), expected)


def _check_file(scheme: str, rest: str, expected: str) -> None:
    if not re.fullmatch(r"//[^?#]*[^?#/](\?[^#]*)?", rest):
        raise ValueError(
            f"{EMBEDDED}:// followed by an absolute file path, with four slashes in total before the first directory"
        )


@record
class BrokerKind:
    """A type of broker and its URL schemes.

    ``driver``: its package in greenworker/broker. ``encrypted``: the ``schemes`` that use TLS. ``stores_results``:
    whether ``[results] url`` can use it too. ``check`` is called with a URL's scheme, the part after ://, and the
    description of a valid URL, and raises ValueError if the URL is invalid.
    """

    driver: str
    schemes: tuple[str, ...]
    encrypted: tuple[str, ...] = ()
    stores_results: bool = False
    check: Callable[[str, str, str], None] = _check_hosts


# All other kombu transports, by their kombu aliases. Users can also specify their own as package.module:Class.
KOMBU = BrokerKind(
    "kombu",
    (
        *("librabbitmq", "memory", "filesystem", "sqs", "sns", "azureservicebus", "azurestoragequeues"),
        *("confluentkafka", "kafka", "consul", "etcd", "gcpubsub", "mongodb", "pgmq", "pyro", "qpid", "slmq"),
        *("sqla", "sqlalchemy", "valkey", "valkeys", "zookeeper"),
    ),
    encrypted=("valkeys",),
)
BROKERS = (
    BrokerKind("amqp", ("amqp", "amqps", "pyamqp"), encrypted=("amqps",)),
    BrokerKind(
        "redis",
        ("redis", "rediss", "redis+socket", SENTINEL),
        encrypted=("rediss",),
        stores_results=True,
        check=_check_redis,
    ),
    BrokerKind(POSTGRESQL, (POSTGRESQL, "postgres"), stores_results=True, check=_check_postgresql),
    BrokerKind("sqlite", (EMBEDDED,), stores_results=True, check=_check_file),
    KOMBU,
)
_RPC = BrokerKind("", (RPC,))


# URL query parameters, as hosted services and other libraries spell them, and the connection option that each sets.
# ``verify`` is any form of tls_verify, and ``milliseconds`` is connect_timeout in milliseconds.
PARAMETERS = {
    "heartbeat": "heartbeat",
    **dict.fromkeys(("connect_timeout", "socket_connect_timeout"), "connect_timeout"),
    "connection_timeout": "milliseconds",  # https://www.rabbitmq.com/docs/uri-query-parameters
    **dict.fromkeys(("cacertfile", "ssl_ca_certs", "ssl_ca_path"), "tls_ca"),
    **dict.fromkeys(("certfile", "ssl_certfile"), "tls_cert"),
    **dict.fromkeys(("keyfile", "ssl_keyfile"), "tls_key"),
    **dict.fromkeys(("verify", "ssl_cert_reqs"), "verify"),
    "ssl_check_hostname": "tls_check_hostname",
}
_ADDRESS_PARAMETERS = frozenset(
    {"virtual_host", "db", "master_name", "tls", "sentinel_username", "sentinel_password", "credential_provider"}
)


def parameters_of(url: str) -> dict[str, str]:
    """Return the query parameters of a RabbitMQ or Redis URL. Other transports parse their own, so they get none."""
    if broker_of(url).driver not in {"amqp", "redis"}:
        return {}
    return dict(parse_qsl(url.rpartition("@")[2].partition("?")[2], keep_blank_values=True))


def without_parameters(url: str) -> str:
    """Return the URL without its query, if ``parameters_of`` handles that query."""
    before, at, location = url.rpartition("@")
    return f"{before}{at}{location.partition('?')[0]}" if parameters_of(url) else url


def unknown_parameters(url: str) -> list[str]:
    """Return the names of the query parameters that greenworker ignores."""
    return [name for name in parameters_of(url) if name not in PARAMETERS and name not in _ADDRESS_PARAMETERS]


@record
class BrokerURLs:
    """One broker URL, or several in failover order."""

    metavar: str = "URL"
    expected: str = (
        "a URL such as amqp://user:password@host:5672/vhost or sqlite:////absolute/path/broker.db, or several, "
        f"separated by whitespace or ';' ({_PASSWORD_HINT})"
    )
    multiline: bool = True

    def parse(self, text: str) -> tuple[str, ...]:
        _reject_masked(text)
        if _COMMA.search(text):
            raise ValueError("URLs separated by whitespace or ';', not by commas")
        urls = tuple(url for url in _SPLIT.split(_escaped(text.strip())) if url)
        if not urls:
            raise ValueError(self.expected)
        # Broker URLs have no fragment, so a # (in a password, for example) is an ordinary character.
        urls = _merge_sentinels(url.replace("#", "%23") for url in urls)
        for url in urls:
            if not _CLASS_URL.fullmatch(url):
                _check_url(url, BROKERS, self.expected)
        if len(urls) > 1 and any(map(is_postgresql, urls)):
            raise ValueError(_ONE_POSTGRESQL_URL)
        return urls

    def format(self, value: tuple[str, ...]) -> str:
        return "\n".join(value)


@record
class ResultsURL:
    """The URL of a results store, or ``none``."""

    metavar: str = "URL"
    expected: str = (
        f"redis://:password@host:6379/0 ({_PASSWORD_HINT}), postgresql://user@host/database, rpc://, "
        f"sqlite:////absolute/path/results.db, or {NO_RESULTS} to store no results"
    )
    multiline: bool = False

    def parse(self, text: str) -> str:
        if text.lower() == NO_RESULTS:
            return NO_RESULTS
        _reject_masked(text)
        if scheme_of(text).partition("+")[0] in _CELERY_BACKEND_SCHEMES:
            raise ValueError(
                f"{self.expected}; to use any other Celery backend, set result_backend in the Celery project, or "
                "the variable CELERY_RESULT_BACKEND"
            )
        if re.search(r"[,;][A-Za-z][A-Za-z0-9+.\-]*://", text) and scheme_of(text) != SENTINEL:
            raise ValueError(f"one URL, not several: {self.expected}")
        text = _escaped(text)
        _check_url(text, (*(broker for broker in BROKERS if broker.stores_results), _RPC), self.expected)
        return text

    def format(self, value: str) -> str:
        return value


@record
class StoreURL:
    """The URL of a server that can hold limits."""

    metavar: str = "URL"
    expected: str = f"postgresql://user:password@host:5432/database or redis://:password@host:6379/0 ({_PASSWORD_HINT})"
    multiline: bool = False

    def parse(self, text: str) -> str:
        _reject_masked(text)
        text = _escaped(text)
        _check_url(text, (broker for broker in BROKERS if broker.driver in {POSTGRESQL, "redis"}), self.expected)
        return text

    def format(self, value: str) -> str:
        return value


BROKER_URLS: ValueKind[tuple[str, ...]] = BrokerURLs()
RESULTS_URL: ValueKind[str] = ResultsURL()
STORE_URL: ValueKind[str] = StoreURL()


def broker_of(url: str) -> BrokerKind:
    """Return the entry of BROKERS for this URL, or KOMBU for an unknown scheme."""
    scheme = scheme_of(url)
    return next((broker for broker in BROKERS if scheme in broker.schemes), KOMBU)


def is_encrypted(url: str) -> bool:
    """Return whether the URL has a TLS scheme, or is a Sentinel URL with ``tls=yes``."""
    if scheme_of(url) == SENTINEL:
        return parameters_of(url).get("tls", "").lower() in {"1", "yes", "true", "on"}
    return scheme_of(url) in broker_of(url).encrypted


def scheme_of(url: str) -> str:
    """Return the scheme in lowercase, or an empty string if there is none."""
    return url.partition("://")[0].lower() if "://" in url else ""


def is_rpc(url: str | None) -> bool:
    """Return whether results are sent back to the producer through the broker instead of being stored."""
    return url is not None and scheme_of(url) == RPC


def is_postgresql(url: str) -> bool:
    return broker_of(url).driver == POSTGRESQL


def split_postgresql(url: str) -> tuple[str, str, str]:
    """Return what precedes the hosts of a PostgreSQL URL, the hosts, and the rest, escaped so that all parsers agree.

    libpq ends the login at the first ``@``, and allows more in the database and the query. We allow them in the login
    too, so it ends at the last ``@`` that is in neither of those.
    """
    scheme, _, rest = url.partition("://")
    before_query = match[0] if (match := _LIBPQ_QUERY.match(rest)) else rest
    end = match.end(1) if (match := _LIBPQ_DATABASE.fullmatch(before_query)) else before_query.rfind("@") + 1
    login, at, _ = rest[:end].rpartition("@")
    location, mark, query = re.sub("[@;#]", lambda found: quote(found[0]), rest[end:]).partition("?")
    hosts, slash, database = location.partition("/")
    query = "&".join("=".join(part.strip(" ") for part in pair.split("=", 1)) for pair in query.split("&"))
    start = f"{scheme.lower()}://{quote(login, safe=':%!$&()*+,=~')}{at}"
    return start, hosts, f"{slash}{database}{mark}{query.replace(' ', '%20')}"


def _escaped(text: str) -> str:
    """Return ``text``, escaped if it is a PostgreSQL URL. Raise ValueError if another URL follows that."""
    if not is_postgresql(text):
        return text
    if _ANOTHER_URL.search(text):
        raise ValueError(_ONE_POSTGRESQL_URL)
    return "".join(split_postgresql(text))


def is_embedded(urls: Iterable[str]) -> bool:
    """Return whether these URLs refer to the embedded broker, an SQLite file."""
    return all(scheme_of(url) == EMBEDDED for url in urls)


def sqlite_url(path: Path) -> str:
    """Return the URL for an absolute path, with reserved characters percent-encoded."""
    return f"{EMBEDDED}:////{quote(path.as_posix().removeprefix('/'))}"


def database_path(url: str) -> Path:
    """Return the file path in a ``sqlite:////absolute/path`` URL, without the query."""
    path = Path(unquote(url.partition("://")[2].partition("?")[0]).lstrip("/"))
    return path if path.drive else "/" / path  # only Windows has drives


def _merge_sentinels(urls: Iterable[str]) -> tuple[str, ...]:
    """Merge kombu-style Sentinel URLs (``sentinel://a;sentinel://b/0``) into one URL with several hosts.

    The database and query come from the last URL, and the username and password from whichever has them.
    """
    joined: list[str] = []
    for url in urls:
        scheme, _, rest = url.partition("://")
        before = joined[-1] if joined else ""
        if scheme_of(before) == SENTINEL == scheme.lower() and "?" not in before:
            first_user, _, first = before.partition("://")[2].rpartition("@")
            user, _, location = rest.rpartition("@")
            login = f"{user or first_user}@" if user or first_user else ""
            joined[-1] = f"{SENTINEL}://{login}{first.partition('/')[0]};{location}"
        else:
            joined.append(url)
    return tuple(joined)


def _check_url(url: str, brokers: Iterable[BrokerKind], expected: str) -> None:
    """Raise ValueError for a URL that would otherwise fail later or be misinterpreted."""
    match = _URL.fullmatch(url)
    if match is None:
        raise ValueError(expected)
    scheme = match["scheme"].lower()
    broker = next((broker for broker in brokers if scheme in broker.schemes), None)
    if scheme.startswith(("postgresql+", "postgres+")):
        raise ValueError("a URL that starts with postgresql://, so remove the + and the name of SQLAlchemy's driver")
    if broker is None:
        raise ValueError(f"{expected}; the URL scheme is unknown")
    broker.check(scheme, match["rest"], expected)


def _reject_masked(text: str) -> None:
    """Raise ValueError for a URL with a masked password, copied from a log or print-config. Login would fail."""
    if _MASKED.search(text):
        raise ValueError(
            f"a URL with its real secret, got a masked value copied from print-config or a log: replace {MASK} with "
            "the secret (if it really is three asterisks, write %2A%2A%2A)"
        )
