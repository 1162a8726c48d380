"""The table of all integrations. ``registry`` installs them, and the manual and the tests of versions read it too."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Kind(Enum):
    """When an integration is installed."""

    GREEN = auto()  # in green pools, when its module is imported; the installer gets a DriverThreads
    OBSERVER = auto()  # likewise, but not before the project has loaded, so that it wraps the hooks of APM agents
    TIMER = auto()  # like an observer, but in all pools, and only with [worker] time_breakdown
    WIRED = auto()  # by the step of startup that has its arguments


class Versions(NamedTuple):
    """The oldest supported release series of a package, and the newest that the tests have passed on."""

    package: str
    oldest: str
    newest: str


class Integration(NamedTuple):
    """A change to another library. Its undocumented names are written as ``module:Class.attribute``."""

    name: str  # in ``[worker] disabled_integrations``
    module: str
    kind: Kind
    change: str
    loss: str  # what happens without it, and what to do about that
    installer: str = ""  # ``module:function`` in this package; empty if the caller of ``admit`` installs it
    tested: Versions | None = None  # None for the standard library
    private_names: tuple[str, ...] = ()  # it declines if one is missing
    optional_names: tuple[str, ...] = ()  # private too, but it has a fallback; these may be attributes of instances
    in_children: bool = False


BLOCKS = "Its waits block all tasks: give those that use it isolation = process"
UNOBSERVED = "Refusals that tasks catch do not lower their concurrency: set max_running if the service has a limit"
UNLIMITED_LOGINS = "Nothing limits how many tasks log in to an SSH server at once: set max_running"
UNTIMED = "The time of its queries counts as other time"

_ROWS = (
    Integration(
        name="django",
        module="django.db",
        kind=Kind.WIRED,
        change="Tasks share a pool of database connections.",
        loss="Each running task opens its own connections: keep the concurrency below the database's limit",
        tested=Versions("django", "4.1", "6.1"),
        private_names=(
            "django.db.backends.base.base:BaseDatabaseWrapper._close",
            "django.db.backends.base.base:BaseDatabaseWrapper._set_autocommit",
        ),
    ),
    Integration(
        name="django_cache",
        module="django.core.cache",
        kind=Kind.WIRED,
        installer="django.caches:reuse_cache_connections",
        change="Tasks reuse the connections of `RedisCache`.",
        loss="Each task that uses the cache opens a new connection",
        tested=Versions("django", "4.1", "6.1"),
        optional_names=("django.core.cache.backends.redis:RedisCache._cache",),
        in_children=True,
    ),
    Integration(
        name="asgiref",
        module="asgiref.sync",
        kind=Kind.GREEN,
        installer="asgiref:install",
        change="Each task has its own thread for `sync_to_async` and Django's async ORM.",
        loss="Under asyncio.run, such calls run one at a time in the whole worker: use async_to_sync",
        tested=Versions("asgiref", "3.6", "3.14"),
        private_names=("asgiref.sync:SyncToAsync.single_thread_executor",),
    ),
    Integration(
        name="channels_redis",
        module="channels_redis.core",
        kind=Kind.GREEN,
        installer="channels:install",
        change="`close_pools` closes only the calling task's connections.",
        loss="Tasks that call close_pools make others fail or hang: give them isolation = process",
        tested=Versions("channels-redis", "4.1", "4.3"),
        private_names=("channels_redis.core:RedisLoopLayer.flush",),
        optional_names=("channels_redis.core:RedisChannelLayer._layers",),
    ),
    Integration(
        name="sqlalchemy",
        module="sqlalchemy",
        kind=Kind.GREEN,
        installer="sqlalchemy.engines:install",
        change="Tasks wait for a full pool without deadlocks, and can share an async engine or a Connection.",
        loss="Tasks fail after pool_timeout, or on sharing an async engine: set max_running, or isolation = process",
        tested=Versions("sqlalchemy", "2.0", "2.1"),
        optional_names=(
            "sqlalchemy.pool:QueuePool._max_overflow",
            "sqlalchemy.pool:QueuePool._pool",
            "sqlalchemy.util.queue:AsyncAdaptedQueue._queue",
            "sqlalchemy.event.attr:_ListenerCollection._exec_w_sync_once",
            "asyncio:Queue._get_loop",
            "asyncio:Queue._wakeup_next",
        ),
    ),
    Integration(
        name="scoped_session",
        module="sqlalchemy.orm",
        kind=Kind.GREEN,
        installer="sqlalchemy.checkouts:track_scoped_sessions",
        change="A `scoped_session` returns its connection after each task. Tasks take turns with other Sessions.",
        loss="Sessions may keep their connections: name them in [worker] release",
        tested=Versions("sqlalchemy", "2.0", "2.1"),
    ),
    Integration(
        name="redis",
        module="redis",
        kind=Kind.GREEN,
        installer="redis:install",
        change="Tasks wait for a full connection pool.",
        loss="Tasks fail beyond a pool's max_connections: raise it, or set max_running",
        tested=Versions("redis", "4.3", "8.2"),
    ),
    Integration(
        name="psycopg",
        module="psycopg",
        kind=Kind.GREEN,
        installer="psycopg:install",
        change="Queries yield under eventlet too, and tasks stay out of each other's transactions.",
        loss="Tasks that use one connection share its transaction: give them isolation = process",
        tested=Versions("psycopg[binary]", "3.1", "3.3"),
        optional_names=("psycopg:Connection.lock", "psycopg:Connection.wait", "psycopg.waiting:wait_c"),
    ),
    Integration(
        name="psycopg2",
        module="psycopg2",
        kind=Kind.GREEN,
        installer="psycopg2:install",
        change="Queries wait in the event loop or in native threads.",
        loss=BLOCKS,
        tested=Versions("psycopg2-binary", "2.9.5", "2.9"),
        private_names=("psycopg2:_psycopg",),
    ),
    Integration(
        name="mysql",
        module="MySQLdb.connections",
        kind=Kind.GREEN,
        installer="mysql:install",
        change="mysqlclient's queries wait in native threads.",
        loss=BLOCKS,
        tested=Versions("mysqlclient", "2.1", "2.2"),
    ),
    Integration(
        name="sqlite",
        module="sqlite3",
        kind=Kind.GREEN,
        installer="sqlite:install",
        change="Other tasks run while one waits for a locked database.",
        loss=BLOCKS,
    ),
    Integration(
        name="grpc",
        module="grpc",
        kind=Kind.GREEN,
        installer="grpc:install",
        change="grpcio's gevent mode is turned on, and `grpc.aio` raises an error instead of hanging.",
        loss=BLOCKS,
        tested=Versions("grpcio", "1.62", "1.86"),
        private_names=("grpc._cython.cygrpc:AioChannel", "grpc._cython.cygrpc:AioServer"),
    ),
    Integration(
        name="pycurl",
        module="pycurl",
        kind=Kind.GREEN,
        installer="pycurl:install",
        change="The first green task that waits in it causes a warning.",
        loss=BLOCKS,
        tested=Versions("pycurl", "7.45", "7.49"),
    ),
    Integration(
        name="uvloop",
        module="uvloop",
        kind=Kind.GREEN,
        installer="uvloop:install",
        change="asyncio's standard loop takes the place of uvloop's.",
        loss=BLOCKS,
        tested=Versions("uvloop", "0.19", "0.24"),
    ),
    Integration(
        name="trio",
        module="trio",
        kind=Kind.GREEN,
        installer="trio:install",
        change="`trio.run` raises an error that says what to do.",
        loss="trio fails with an obscure error: give its tasks isolation = process",
        tested=Versions("trio", "0.27", "0.35"),
        optional_names=("trio._core._io_epoll:select",),
    ),
    Integration(
        name="certificates",
        module="ssl",
        kind=Kind.WIRED,
        installer="certificates.contexts:install_lazy_roots",
        change="TLS contexts load CA certificates on demand.",
        loss="Each TLS context takes up to 50 ms of CPU time: share one client between tasks",
        private_names=("_ssl:_SSLContext._wrap_socket", "_ssl:_SSLContext._wrap_bio", "_ssl:get_default_verify_paths"),
        in_children=True,
    ),
    Integration(
        name="proxies",
        module="urllib.request",
        kind=Kind.GREEN,
        installer="http_speedups:cache_proxies",
        change="The proxy settings are cached until `os.environ` changes.",
        loss="Each call of requests reads the whole environment: use a Session with trust_env = False",
        optional_names=("os:environ._data",),
    ),
    Integration(
        name="urllib3_pool",
        module="urllib3.connectionpool",
        kind=Kind.GREEN,
        installer="http_speedups:use_connection_stack",
        change="A pool that never blocks takes no lock.",
        loss="Each new pool takes more CPU time: share one client between tasks",
        tested=Versions("urllib3", "1.26", "2.8"),
    ),
    Integration(
        name="http",
        module="http.client",
        kind=Kind.OBSERVER,
        installer="calls.http_client:install",
        change="The calls of urllib, urllib3, requests and botocore are observed.",
        loss=UNOBSERVED,
        private_names=("http.client:HTTPResponse._close_conn",),
        optional_names=("http.client:HTTPConnection._tunnel_host", "http.client:HTTPConnection._tunnel_port"),
        in_children=True,
    ),
    Integration(
        name="urllib3",
        module="urllib3.connection",
        kind=Kind.OBSERVER,
        installer="calls.http_client:install_urllib3",
        change="Failures to open an HTTPS connection are observed.",
        loss=UNOBSERVED,
        tested=Versions("urllib3", "1.26", "2.8"),
        optional_names=("urllib3:HTTPResponse._fp",),
        in_children=True,
    ),
    Integration(
        name="httpx",
        module="httpx",
        kind=Kind.OBSERVER,
        installer="calls.httpx:install",
        change="Calls are observed.",
        loss=UNOBSERVED,
        tested=Versions("httpx", "0.23", "0.29"),
        optional_names=("httpx._transports.default:ResponseStream",),
        in_children=True,
    ),
    Integration(
        name="httpx2",
        module="httpx2",
        kind=Kind.OBSERVER,
        installer="calls.httpx:install_httpx2",
        change="Calls are observed, such as those of the OpenAI and Anthropic SDKs.",
        loss=UNOBSERVED,
        tested=Versions("httpx2", "2.0", "2.18"),
        optional_names=("httpx2._transports.default:ResponseStream",),
        in_children=True,
    ),
    Integration(
        name="aiohttp",
        module="aiohttp",
        kind=Kind.OBSERVER,
        installer="calls.aiohttp:install",
        change="Calls are observed.",
        loss=UNOBSERVED,
        tested=Versions("aiohttp", "3.9", "3.14"),
        private_names=("aiohttp:ClientSession._request",),
        optional_names=("aiohttp:ClientSession._base_url", "aiohttp:StreamReader._timer"),
        in_children=True,
    ),
    Integration(
        name="smtp",
        module="smtplib",
        kind=Kind.OBSERVER,
        installer="calls.smtp:install",
        change="Calls and their duration are observed.",
        loss="Nothing limits how many tasks use a mail server at once: set max_running",
        in_children=True,
    ),
    Integration(
        name="paramiko",
        module="paramiko",
        kind=Kind.OBSERVER,
        installer="calls.ssh:install_paramiko",
        change="Logins are observed.",
        loss=UNLIMITED_LOGINS,
        tested=Versions("paramiko", "3.4", "5.1"),
        in_children=True,
    ),
    Integration(
        name="asyncssh",
        module="asyncssh",
        kind=Kind.OBSERVER,
        installer="calls.ssh:install_asyncssh",
        change="Logins are observed.",
        loss=UNLIMITED_LOGINS,
        tested=Versions("asyncssh", "2.14", "2.26"),
        in_children=True,
    ),
    Integration(
        name="redis_lock",
        module="redis.lock",
        kind=Kind.OBSERVER,
        installer="calls.redis_lock:install",
        change="The time under a `Lock` is observed.",
        loss="More tasks than in prefork may wait for one lock, and give up: set max_running",
        tested=Versions("redis", "4.3", "8.2"),
        in_children=True,
    ),
    Integration(
        name="logging",
        module="logging",
        kind=Kind.OBSERVER,
        installer="calls.logs:install",
        change="The errors that a task logs are observed.",
        loss="A task that logs an error and returns counts as a success",
        in_children=True,
    ),
    Integration(
        name="django_queries",
        module="django.db.backends.base.base",
        kind=Kind.TIMER,
        installer="queries:install_django",
        change="Queries, commits and connecting are timed.",
        loss=UNTIMED,
        tested=Versions("django", "4.1", "6.1"),
        in_children=True,
    ),
    Integration(
        name="sqlalchemy_queries",
        module="sqlalchemy",
        kind=Kind.TIMER,
        installer="queries:install_sqlalchemy",
        change="Queries, commits and connecting are timed.",
        loss=UNTIMED,
        tested=Versions("sqlalchemy", "2.0", "2.1"),
        in_children=True,
    ),
    Integration(
        name="ddtrace",
        module="ddtrace",
        kind=Kind.WIRED,
        installer="apm:keep_patched_modules",
        change="`import ddtrace.auto` leaves the patched standard library in place.",
        loss="Importing ddtrace.auto undoes monkey-patching: use ddtrace-run",
        tested=Versions("ddtrace", "4.16", "4.16"),
        in_children=True,
    ),
    Integration(
        name="newrelic",
        module="newrelic",
        kind=Kind.WIRED,
        change="The agent starts after monkey-patching, and connects in each process.",
        loss="The agent may block all tasks, and misses the first ones of each process",
        tested=Versions("newrelic", "14.1", "14.1"),
        in_children=True,
    ),
    Integration(
        name="opentelemetry",
        module="opentelemetry.instrumentation",
        kind=Kind.WIRED,
        change="`opentelemetry-instrument` starts after monkey-patching.",
        loss="The agent may block all tasks: set it up in the project's code instead",
        tested=Versions("opentelemetry-instrumentation", "0.66b3", "0.66b3"),
        in_children=True,
    ),
)
INTEGRATIONS = {row.name: row for row in _ROWS}
