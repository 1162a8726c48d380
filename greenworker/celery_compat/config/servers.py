"""A Celery project's broker and result backend: reading the project's configuration, and applying operator overrides.

greenworker has native drivers for RabbitMQ and Redis. A project may use a Redis feature that only kombu's transport
implements, such as a fanout exchange for tasks. Its clients then write to keys that the native driver would not read,
so kombu's transport is used instead and a warning is logged.

Celery's URL properties check the environment first, so overrides must be written there too.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from celery.app import backends

from greenworker.app.services import connection_options, driver_for
from greenworker.broker.connection import KOMBU_PREFIX, kombu_url, with_url_parameters
from greenworker.broker.drivers import driver_class_for
from greenworker.celery_compat.config.conf import set_value
from greenworker.errors import SettingsError
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import BROKER_URLS, EMBEDDED, SENTINEL, broker_of, is_postgresql, scheme_of

logger = logging.getLogger(__name__)

# Variables that the celery command accepts in place of its options: $BROKER_URL for -b, for example.
CLI_VARIABLES = {
    "CELERY_BROKER": "CELERY_BROKER_URL",
    "BROKER_URL": "CELERY_BROKER_URL",
    "RESULT_BACKEND": "CELERY_RESULT_BACKEND",
}
BROKER_VARIABLES = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
BROKER_SETTINGS = ("broker_url", "broker_read_url", "broker_write_url")

_TLS_SCHEMES = {"amqp": "amqps", "pyamqp": "amqps", "redis": "rediss"}
# ``broker_use_ssl`` key -> [broker] key
TLS_FILES = {"ca_certs": "tls_ca", "certfile": "tls_cert", "keyfile": "tls_key"}
_AMQP_TLS = ("server_hostname", "ciphers", "ssl_version", "tls_minimum_version", "tls_maximum_version")
_REDIS_TLS = frozenset(f"ssl_{name}" for name in (*TLS_FILES, "cert_reqs"))  # those that [broker] has settings for
_NO_VERIFY = (ssl.CERT_NONE, "CERT_NONE", "none")

# Redis transport options that do not affect the stored data. greenworker has its own settings for these or does not
# need them.
_TUNING = frozenset(
    {
        "ack_emulation",
        "client_name",
        "deadletter_queue",
        "health_check_interval",
        "master_name",
        "max_connections",
        "min_other_sentinels",
        "retry_on_timeout",
        "socket_connect_timeout",
        "socket_keepalive",
        "socket_keepalive_options",
        "socket_timeout",
        "unacked_mutex_expire",
        "unacked_mutex_key",
        "unacked_restore_interval",
        "unacked_restore_limit",
        "unacked_restore_throttle",
        "visibility_timeout",
    }
)
LAYOUT = ("global_keyprefix", "sep", "priority_steps")  # transport options that are also [broker] settings
_SENTINEL_LOGIN = ("username", "password")  # keys of ``sentinel_kwargs``


# --- the project's configuration


def with_broker(settings: Settings, celery: Any) -> Settings:
    """Return ``settings`` with the project's broker, unless ``[broker] url`` is set.

    URLs that need kombu's transport get KOMBU_PREFIX. ``[worker] queue_order`` follows the project's
    ``queue_order_strategy`` unless it is set.
    """
    _escape_postgresql_urls(celery)
    broker, worker = settings.broker, settings.worker
    urls = tuple(_urls(celery)) if settings.origin("broker", "url").is_default else broker.url
    if (
        _options(celery).get("queue_order_strategy") == "priority"
        and settings.origin("worker", "queue_order").is_default
    ):
        worker = replace(worker, queue_order="strict")
    url = tuple(_with_driver(url, celery) for url in urls)
    broker = replace(broker, url=url, **_layout(settings, celery))
    return replace(settings, broker=broker, worker=worker, make_kombu=partial(_make_kombu, celery))


def _escape_postgresql_urls(celery: Any) -> None:
    """Rewrite those of the project's URLs that libpq accepts, but kombu would split or refuse."""
    for name, variable in zip(BROKER_SETTINGS, BROKER_VARIABLES, strict=True):
        url = getattr(celery.conf, name)
        if not isinstance(url, str) or not is_postgresql(url) or re.search(r";\w+://", url):
            continue
        if os.environ.get(variable):
            os.environ[variable] = kombu_url(url)
        elif kombu_url(url) != url:
            set_value(celery, name, kombu_url(url))


def import_clients(settings: Settings, celery: Any) -> str:
    """Import the project's kombu transport and result backend without connecting, and return the broker's URL."""
    backends.by_url(celery.backend_cls or celery.conf.result_backend, celery.loader)
    return with_broker(settings, celery).broker.url[0]


def _make_kombu(celery: Any, url: str, **options: Any) -> Any:
    """Return a kombu connection with the project's options. kombu expects one URL per sentinel and no query string."""
    if scheme_of(url) == SENTINEL:
        from greenworker.broker.redis.address import parse_address
        from greenworker.broker.redis.kombu import kombu_redis_url

        url = kombu_redis_url(parse_address(url))
    return celery.connection_for_read(url, **options)


def _layout(settings: Settings, celery: Any) -> dict[str, Any]:
    """Return the Redis key layout that the project's clients use, except for parts that [broker] overrides."""
    given = {name: value for name, value in _options(celery).items() if settings.origin("broker", name).is_default}
    layout = {name: given[name] for name in LAYOUT if given.get(name)}
    if "priority_steps" in layout:
        layout["priority_steps"] = tuple(map(str, layout["priority_steps"]))
    return layout


def is_redis(url: str) -> bool:
    """Return whether this is a Redis URL for the native driver. Celery's options here only apply to Redis."""
    return broker_of(url).driver == "redis"


def _options(celery: Any) -> Mapping[str, Any]:
    return celery.conf.broker_transport_options or {}


def _urls(celery: Any) -> Iterator[str]:
    """Yield the URLs of the brokers that the project consumes from, in failover order."""
    alternatives: list[str] = celery.connection_for_read().alt or [celery.conf.broker_read_url or "amqp://"]
    if scheme_of(alternatives[0]) == SENTINEL:
        yield _sentinel_url(celery, alternatives)
        return
    for url in alternatives:
        is_native = driver_class_for(url).uses_url_login or not scheme_of(url)
        if is_native and not callable(celery.conf.broker_password):
            # Include the user, password and virtual host, which may come from separate settings. (A callable password
            # is instead evaluated for each connection.)
            yield _full_url(celery.connection_for_read(url))
        else:
            yield url


def _full_url(connection: Any) -> str:
    """Return the URL of a kombu connection. kombu writes an IPv6 address percent-encoded instead of in brackets."""
    url, host = str(connection.as_uri(include_password=True)), connection.hostname or ""
    provider = getattr(connection, "credential_provider", None)  # kombu 5.6.0 does not have it
    if isinstance(provider, str):
        url = f"{url}{'&' if '?' in url else '?'}credential_provider={provider}"
    if ":" not in host:
        return url
    login, at, location = url.rpartition("@")
    return f"{login}{at}{location.replace(quote(host, safe=''), f'[{host}]', 1)}"


def _sentinel_url(celery: Any, urls: list[str]) -> str:
    """Return a single URL that combines all sentinels and the project's sentinel transport options."""
    options = _options(celery)
    query = {"master_name": options.get("master_name", "")}
    login = options.get("sentinel_kwargs") or {}
    query |= {f"sentinel_{key}": login[key] for key in _SENTINEL_LOGIN if login.get(key)}
    text = "&".join(f"{key}={quote(str(value), safe='')}" for key, value in query.items())
    return BROKER_URLS.parse(f"{';'.join(urls)}?{text}")[0]


def _with_driver(url: str, celery: Any) -> str:
    """Return ``url``, with KOMBU_PREFIX if the project uses Redis features that only kombu's transport supports."""
    unsupported = _unsupported_options(celery) if is_redis(url) else []
    if scheme_of(url) == SENTINEL and not _supports_sentinel_kwargs(celery):
        unsupported.append("sentinel_kwargs")
    if not unsupported:
        return url
    logger.warning(
        "Using kombu's transport for broker %s, because the Celery project uses %s. It is slower than greenworker's "
        "native driver and does not support leases",
        mask_url(url),
        ", ".join(unsupported),
    )
    return f"{KOMBU_PREFIX}{url}"


def _unsupported_options(celery: Any) -> list[str]:
    """Return the project's Redis options that the native driver does not support."""
    from kombu.transport.redis import Channel, SentinelChannel

    options = _options(celery)
    known = {*SentinelChannel.from_transport_options} - _TUNING - {"sentinel_kwargs", "queue_order_strategy", *LAYOUT}
    unsupported = sorted(name for name in known & {*options} if options[name] != getattr(SentinelChannel, name, None))
    if options.get("queue_order_strategy", Channel.queue_order_strategy) not in {"round_robin", "priority"}:
        unsupported.append("queue_order_strategy")
    if not {*(options.get("priority_steps") or ())} <= {*range(10)}:
        unsupported.append("priority_steps beyond 0 to 9")
    broadcasts = [
        queue.name
        for queue in celery.amqp.queues.consume_from.values()
        if any(each.exchange is not None and each.exchange.type == "fanout" for each in queue.bindings or [queue])
    ]
    return [*unsupported, *(f"the fanout exchange of queue {name}" for name in broadcasts)]


def _supports_sentinel_kwargs(celery: Any) -> bool:
    """Return whether ``sentinel_kwargs`` has only what the native driver uses: a login and the master's TLS options."""
    given = _options(celery).get("sentinel_kwargs") or {}
    others = {key: value for key, value in given.items() if value and key not in {*_SENTINEL_LOGIN, *_TUNING}}
    tls = celery.conf.broker_use_ssl
    expected = {"ssl": True, **tls} if tls and isinstance(tls, Mapping) else {}
    return others == {key: value for key, value in expected.items() if value}


def with_tls(settings: Settings, celery: Any) -> Settings:
    """Return ``settings`` with the TLS options from ``broker_use_ssl`` and the query of the project's broker URL.

    Raise SettingsError if a certificate or key file is missing.
    """
    given = celery.connection_for_read().ssl
    url = settings.broker.url[0]
    if not given or not driver_class_for(url).uses_url_login:  # other transports get these options through kombu
        return settings
    if is_redis(url) and not isinstance(given, Mapping):  # kombu also connects without TLS in this case
        return settings
    options = {name.removeprefix("ssl_"): value for name, value in given.items()} if given is not True else {}
    changes: dict[str, Any] = {"url": tuple(map(_tls_url, settings.broker.url))}
    for name, key in TLS_FILES.items():
        file = options.get(name)
        if file is not None and settings.origin("broker", key).is_default:
            if not Path(file).is_file():
                raise SettingsError([f"broker_use_ssl of the Celery project: {name}: there is no file {str(file)!r}"])
            changes[key] = str(file)
    if settings.origin("broker", "tls_verify").is_default:
        # None means CERT_NONE to redis-py. But in a URL, it is what kombu makes of a misspelled value.
        no_verify = (*_NO_VERIFY, None) if is_redis(url) and given == celery.conf.broker_use_ssl else _NO_VERIFY
        changes["tls_verify"] = options.get("cert_reqs", ssl.CERT_REQUIRED) not in no_verify
    if is_redis(url):
        others = {name: value for name, value in given.items() if name.startswith("ssl_") and name not in _REDIS_TLS}
        settings = replace(settings, redis_tls=others)
    elif given is not True:
        settings = replace(settings, make_kombu=partial(_make_amqps, celery, dict(given)))
    return replace(settings, broker=replace(settings.broker, **changes))


def _make_amqps(celery: Any, project: Mapping[str, Any], url: str, **options: Any) -> Any:
    """Like ``_make_kombu``, with the ``project``'s TLS options that [broker] has no setting for, such as ciphers."""
    ours = options.get("ssl") or {}
    others = {name: value for name, value in project.items() if value is not None and name in _AMQP_TLS}
    if ours.get("cert_reqs") == ssl.CERT_NONE:
        others.pop("server_hostname", None)  # py-amqp would check it, which ssl does not allow without verification
    tls = dict(project) if project.get("context") else {**ours, **others}  # py-amqp takes no files beside a context
    return _make_kombu(celery, url, **{**options, "ssl": tls})


def _tls_url(url: str) -> str:
    scheme, _, rest = url.partition("://")
    if scheme.lower() == SENTINEL:
        return f"{url}&tls=yes"
    return f"{_TLS_SCHEMES.get(scheme.lower(), scheme)}://{rest}"


def results_url(celery: Any) -> str | None:
    """Return the project's result backend as a URL, or None if it has none.

    The URL is used for display, and by greenworker features that can share the backend's Redis.
    """
    given = celery.conf.result_backend
    if not given or given == "disabled":
        return None
    url = given if isinstance(given, str) else f"{given.__module__}.{given.__qualname__}"
    if url == "redis":  # with any URL, Celery ignores redis_db
        url = f"redis:///{celery.conf.redis_db or 0}"
    elif "://" not in url:
        url = f"{url.replace(':', '.')}://"  # a backend name such as django-db
    needs_celery = scheme_of(url) in {"rediss", SENTINEL}
    if scheme_of(url) == "redis":
        url = _with_redis_settings(url, celery.conf)
        needs_celery = bool(celery.conf.redis_backend_use_ssl or celery.conf.get("redis_backend_credential_provider"))
    if needs_celery:
        return f"celery+{url}"  # only Celery's backend can connect, since it has its own options for TLS and the login
    return url


def _with_redis_settings(url: str, conf: Any) -> str:
    """Fill in what a result backend's URL lacks from ``redis_host`` and the like, as Celery does."""
    if not (conf.redis_host or conf.redis_port or conf.get("redis_username") or conf.redis_password):
        return url.replace("redis:///", "redis://localhost/", 1)
    try:
        parts = urlsplit(url)
        port = parts.port or conf.redis_port or 6379
    except ValueError:  # Celery's backend reports that
        return url
    host = parts.hostname or conf.redis_host or "localhost"
    if ":" in host:
        host = f"[{host}]"
    user = parts.username or quote(conf.get("redis_username") or "", safe="")
    password = parts.password or quote(conf.redis_password or "", safe="")
    login = f"{user}:{password}@" if user or password else ""
    return parts._replace(netloc=f"{login}{host}:{port}").geturl()


# --- operator overrides


def apply_cli_variables() -> None:
    """Honor the environment variables that the celery command accepts for -b and --result-backend."""
    for name, variable in CLI_VARIABLES.items():
        if os.environ.get(name):
            os.environ[variable] = os.environ[name]


def override_broker(settings: Settings, celery: Any) -> None:
    """Point Celery's client at the broker in ``settings``."""
    kombu = driver_for(settings).for_kombu()
    text = ";".join(kombu.urls)
    on_command_line = settings.origin("broker", "url").kind == "override"
    for variable in BROKER_VARIABLES:
        # Like Celery's -b, export the URL so that subprocesses of tasks use this broker too. A URL from a file may be
        # secret, so it is only exported if the variable is already set and would override it.
        if on_command_line or variable in os.environ:
            os.environ[variable] = text
    for name in BROKER_SETTINGS:
        set_value(celery, name, text)
    set_value(celery, "broker_use_ssl", kombu.ssl)
    options = celery.conf.broker_transport_options or {}
    set_value(celery, "broker_transport_options", {**options, **kombu.transport_options})


def override_tls(settings: Settings, celery: Any) -> None:
    """Make Celery's client use the certificates in ``settings`` for the project's own broker."""
    broker, names = settings.broker, {**TLS_FILES, "cert_reqs": "tls_verify"}
    overrides = {
        name: getattr(broker, key) for name, key in names.items() if settings.origin("broker", key).is_set_by_operator
    }
    if not overrides:
        return
    if "cert_reqs" in overrides:
        overrides["cert_reqs"] = ssl.CERT_REQUIRED if broker.tls_verify else ssl.CERT_NONE
    given = celery.conf.broker_use_ssl
    prefix = "ssl_" if is_redis(str(celery.conf.broker_read_url)) else ""
    changed = {f"{prefix}{name}": value for name, value in overrides.items()}
    set_value(celery, "broker_use_ssl", {**(given if isinstance(given, Mapping) else {}), **changed})


def override_results(settings: Settings, celery: Any) -> None:
    """Make Celery store results in ``[results] url``. Raise SettingsError if Celery has no backend for it."""
    url = settings.results.url or "disabled"
    if scheme_of(url) == EMBEDDED or is_postgresql(url):
        raise SettingsError(
            [
                f"[results] url: expected a store that Celery has a backend for, such as redis://host:6379/0, because "
                f"Celery stores this project's results; got {scheme_of(url)}://, which only native greenworker apps "
                "can use"
            ]
        )
    if is_redis(url):
        url = _results_for_celery(url, settings, celery)
    if "CELERY_RESULT_BACKEND" in os.environ or settings.origin("results", "url").kind == "override":
        os.environ["CELERY_RESULT_BACKEND"] = url
    set_value(celery, "result_backend", url)


def _results_for_celery(url: str, settings: Settings, celery: Any) -> str:
    from greenworker.broker.redis.address import parse_address
    from greenworker.broker.redis.connection import tls_options
    from greenworker.broker.redis.kombu import kombu_redis_url, sentinel_options

    address, connecting = parse_address(url), with_url_parameters(connection_options(settings), url)
    if address.tls:
        set_value(celery, "redis_backend_use_ssl", tls_options(connecting))
    if address.master_name is not None:
        given = celery.conf.result_backend_transport_options or {}
        options = sentinel_options(address, connecting)
        options["sentinel_kwargs"] = {**(given.get("sentinel_kwargs") or {}), **options["sentinel_kwargs"]}
        set_value(celery, "result_backend_transport_options", {**given, **options})
        return kombu_redis_url(address)
    return url if address.path is not None else kombu_redis_url(address)
