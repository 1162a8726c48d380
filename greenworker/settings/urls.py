"""The table of brokers by the schemes of their URLs, the kinds of value for URLs, and the file paths in SQLite URLs.

As in ``kinds``, error messages never quote any part of the given URL.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote

from greenworker.base.records import record
from greenworker.settings.kinds import Kind
from greenworker.settings.secrets import MASK

EMBEDDED = "sqlite"
SENTINEL = "sentinel"
RPC = "rpc"
NO_RESULTS = "none"
_CELERYS_RESULTS_SCHEMES = (  # what stands before a +, as in db+postgresql, or before ://
    *("arangodb", "azureblockblob", "cache", "cassandra", "consul", "cosmosdbsql", "couchbase", "couchdb", "db"),
    *("dynamodb", "elasticsearch", "file", "gs", "mongodb", "s3"),
)

_SPLIT = re.compile(r"\s*;\s*(?=[A-Za-z][A-Za-z0-9+.\-]*://)|\s+")
_COMMA = re.compile(r",\s*[A-Za-z][A-Za-z0-9+.\-]*://")
_URL = re.compile(r"(?P<scheme>[A-Za-z][A-Za-z0-9+.\-]*)://(?P<rest>[^\s]*)")
_CLASS_URL = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*://\S*")
_HOST = re.compile(r"(?:\[[0-9A-Fa-f:.%]+\]|[^:\[\]#]*)(?::(?P<port>.*))?")
_MASKED = re.compile(rf"(?://|[:=#&?]){re.escape(MASK)}(?=[@&#,;/?\s]|$)")  # in the places where mask_url puts it
_HIGHEST_PORT = 65_535
_IN_A_PASSWORD = "in a password, @ : / ? % are written %40 %3A %2F %3F %25"


def _check_hosts(scheme: str, rest: str, expected: str) -> None:
    """Raise ValueError unless each host and port can be one. ``rest`` is what follows the URL's ://."""
    hosts = re.split(r"[/?]", rest, maxsplit=1)[0].rpartition("@")[2]
    for host in re.split(r"[,;]", hosts):
        match = _HOST.fullmatch(host)
        if match is None:
            raise ValueError(expected)
        port = match["port"]
        if port is not None and not (re.fullmatch(r"[0-9]{1,5}", port) and 1 <= int(port) <= _HIGHEST_PORT):
            raise ValueError(f"a URL whose port is a number from 1 to {_HIGHEST_PORT}, or left out ({_IN_A_PASSWORD})")


def _check_redis(scheme: str, rest: str, expected: str) -> None:
    _check_hosts(scheme, rest, expected)
    if scheme == "redis+socket":
        return
    place, _, query = rest.rpartition("@")[2].partition("?")
    database = place.partition("/")[2].strip("/")
    if database and not database.isdecimal():
        raise ValueError("a URL whose last part is the number of a database, such as redis://host:6379/0")
    if scheme == SENTINEL and "master_name=" not in query:
        raise ValueError(
            "a sentinel's URL that ends in ?master_name=NAME, the name that the sentinels know the server by"
        )


def _check_file(scheme: str, rest: str, expected: str) -> None:
    if not re.fullmatch(r"//[^?#]*[^?#/](\?[^#]*)?", rest):
        raise ValueError(f"{EMBEDDED}:// and the absolute path of a file: four slashes in all before its first folder")


@record
class BrokerKind:
    """A kind of broker, and the URLs that name it.

    ``driver``: the folder in greenworker/broker that has its driver. ``encrypted``: those of its ``schemes`` that stand
    for TLS. ``keeps_results``: whether ``[results] url`` may name it, too. ``check`` is called with a URL's scheme,
    with what follows its ://, and with what is expected of a URL; it raises ValueError.
    """

    driver: str
    schemes: tuple[str, ...]
    encrypted: tuple[str, ...] = ()
    keeps_results: bool = False
    check: Callable[[str, str, str], None] = _check_hosts


# All other transports of kombu, by its own names for them. Users can also name their own, as package.module:Class.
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
        keeps_results=True,
        check=_check_redis,
    ),
    BrokerKind("sqlite", (EMBEDDED,), keeps_results=True, check=_check_file),
    KOMBU,
)
_RPC = BrokerKind("", (RPC,))


# What may stand behind the ? of a URL, as hosted services and other libraries write it, and the key of [broker] that it
# stands for. ``verify`` is tls_verify in any of its forms, ``milliseconds`` a connect_timeout.
PARAMETERS = {
    "heartbeat": "heartbeat",
    **dict.fromkeys(("connect_timeout", "socket_connect_timeout"), "connect_timeout"),
    "connection_timeout": "milliseconds",  # https://www.rabbitmq.com/docs/uri-query-parameters
    **dict.fromkeys(("cacertfile", "ssl_ca_certs", "ssl_ca_path"), "tls_ca"),
    **dict.fromkeys(("certfile", "ssl_certfile"), "tls_cert"),
    **dict.fromkeys(("keyfile", "ssl_keyfile"), "tls_key"),
    **dict.fromkeys(("verify", "ssl_cert_reqs", "ssl_check_hostname"), "verify"),
}
_OF_ADDRESSES = frozenset({"virtual_host", "db", "master_name", "tls", "sentinel_username", "sentinel_password"})


def parameters_of(url: str) -> dict[str, str]:
    """What stands behind the ? of a URL for RabbitMQ or Redis; nothing for other brokers, whose transports read it."""
    if broker_of(url).driver not in {"amqp", "redis"}:
        return {}
    return dict(parse_qsl(url.rpartition("@")[2].partition("?")[2], keep_blank_values=True))


def without_parameters(url: str) -> str:
    """The URL up to its ?, if ``parameters_of`` has read what follows."""
    before, at, place = url.rpartition("@")
    return f"{before}{at}{place.partition('?')[0]}" if parameters_of(url) else url


def unknown_parameters(url: str) -> list[str]:
    """The names of those that mean nothing here."""
    return [name for name in parameters_of(url) if name not in PARAMETERS and name not in _OF_ADDRESSES]


@record
class BrokerURLs:
    """One broker URL, or several to fail over to in this order."""

    metavar: str = "URL"
    expected: str = (
        "a URL such as amqp://user:password@host:5672/vhost or sqlite:////absolute/path/broker.db, or several, "
        f"separated by white space or ';' ({_IN_A_PASSWORD})"
    )
    multiline: bool = True

    def parse(self, text: str) -> tuple[str, ...]:
        _refuse_masked(text)
        if _COMMA.search(text):
            raise ValueError("URLs separated by white space or ';', not by commas")
        urls = tuple(url for url in _SPLIT.split(text) if url)
        if not urls:
            raise ValueError(self.expected)
        # URLs of brokers have no fragment, so a # (in a password, say) is an ordinary character
        urls = _joined_sentinels(url.replace("#", "%23") for url in urls)
        for url in urls:
            if not _CLASS_URL.fullmatch(url):
                _check_url(url, BROKERS, self.expected)
        return urls

    def format(self, value: tuple[str, ...]) -> str:
        return "\n".join(value)


@record
class ResultsURL:
    """The URL of a results store, or ``none``."""

    metavar: str = "URL"
    expected: str = (
        f"redis://:password@host:6379/0 ({_IN_A_PASSWORD}), rpc://, sqlite:////absolute/path/results.db, "
        f"or {NO_RESULTS} to keep no results"
    )
    multiline: bool = False

    def parse(self, text: str) -> str:
        if text.lower() == NO_RESULTS:
            return NO_RESULTS
        _refuse_masked(text)
        if scheme_of(text).partition("+")[0] in _CELERYS_RESULTS_SCHEMES:
            raise ValueError(
                f"{self.expected}; any other backend of a Celery project is named by its setting result_backend, or by "
                "the variable CELERY_RESULT_BACKEND"
            )
        if re.search(r"[,;][A-Za-z][A-Za-z0-9+.\-]*://", text) and scheme_of(text) != SENTINEL:
            raise ValueError(f"one URL, not several: {self.expected}")
        _check_url(text, (*(broker for broker in BROKERS if broker.keeps_results), _RPC), self.expected)
        return text

    def format(self, value: str) -> str:
        return value


BROKER_URLS: Kind[tuple[str, ...]] = BrokerURLs()
RESULTS_URL: Kind[str] = ResultsURL()


def broker_of(url: str) -> BrokerKind:
    """The row of BROKERS for this URL; KOMBU for a scheme that is in none of them."""
    scheme = scheme_of(url)
    return next((broker for broker in BROKERS if scheme in broker.schemes), KOMBU)


def is_encrypted(url: str) -> bool:
    """Whether its scheme stands for TLS, or it names sentinels and has ``tls=yes``."""
    if scheme_of(url) == SENTINEL:
        return parameters_of(url).get("tls", "").lower() in {"1", "yes", "true", "on"}
    return scheme_of(url) in broker_of(url).encrypted


def scheme_of(url: str) -> str:
    """Return the scheme in lower case; an empty text if there is none."""
    return url.partition("://")[0].lower() if "://" in url else ""


def is_rpc(url: str | None) -> bool:
    """Whether results are not stored, but sent over the broker to the process that has sent the task."""
    return url is not None and scheme_of(url) == RPC


def is_embedded(urls: Iterable[str]) -> bool:
    """Return whether these URLs are those of the embedded broker, an SQLite file."""
    return all(scheme_of(url) == EMBEDDED for url in urls)


def sqlite_url(path: Path) -> str:
    """Return the URL of an absolute path; characters with a meaning in URLs are percent-encoded."""
    return f"{EMBEDDED}:///{quote(str(path))}"


def database_path(url: str) -> Path:
    """Return the file of a ``sqlite:////absolute/path`` URL, without its query."""
    return Path("/" + unquote(url.partition("://")[2].partition("?")[0]).lstrip("/"))


def _joined_sentinels(urls: Iterable[str]) -> tuple[str, ...]:
    """Join the sentinels of one Redis, which kombu writes as ``sentinel://a;sentinel://b/0``, into a URL with two
    hosts.

    Database and query are taken from the last one, user and password from whichever has them.
    """
    joined: list[str] = []
    for url in urls:
        scheme, _, rest = url.partition("://")
        before = joined[-1] if joined else ""
        if scheme_of(before) == SENTINEL == scheme.lower() and "?" not in before:
            first_user, _, first = before.partition("://")[2].rpartition("@")
            user, _, place = rest.rpartition("@")
            login = f"{user or first_user}@" if user or first_user else ""
            joined[-1] = f"{SENTINEL}://{login}{first.partition('/')[0]};{place}"
        else:
            joined.append(url)
    return tuple(joined)


def _check_url(url: str, brokers: Iterable[BrokerKind], expected: str) -> None:
    """Raise ValueError for a URL that would fail only later, or would be misunderstood."""
    match = _URL.fullmatch(url)
    if match is None:
        raise ValueError(expected)
    scheme = match["scheme"].lower()
    broker = next((broker for broker in brokers if scheme in broker.schemes), None)
    if broker is None:
        raise ValueError(f"{expected}; what stands before its :// is none of the schemes that are known")
    broker.check(scheme, match["rest"], expected)


def _refuse_masked(text: str) -> None:
    """Raise ValueError for a URL with a masked password, copied from a log or print-config: logging in would fail."""
    if _MASKED.search(text):
        raise ValueError(
            f"a URL with its secret, got a masked value, as print-config and logs show it: fill in what {MASK} stands "
            "for (a secret that is these three stars is written %2A%2A%2A)"
        )
