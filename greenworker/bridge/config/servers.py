"""The servers of a Celery project, its broker and its result backend: what the project says of them, and what the
operator says instead.

greenworker has drivers for RabbitMQ and Redis. A project may ask for something of Redis that only kombu's transport
does, such as a fanout exchange for tasks. Its clients do that, too, so a driver that does not know it would wait at
other keys than they write to. Then kombu's transport is used, which the log says.

Celery's properties for URLs read the environment first, so what is told to Celery must stand there, too.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from greenworker.app.services import connection_options, driver_for
from greenworker.bridge.config.conf import set_value
from greenworker.broker.connection import KOMBU_PREFIX
from greenworker.broker.drivers import driver_of
from greenworker.errors import SettingsError
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import BROKER_URLS, EMBEDDED, SENTINEL, broker_of, scheme_of

logger = logging.getLogger(__name__)

# What stands for Celery's own options, as its command has it: celery -b URL, or $BROKER_URL
COMMANDS_VARIABLES = {"BROKER_URL": "CELERY_BROKER_URL", "RESULT_BACKEND": "CELERY_RESULT_BACKEND"}
BROKER_VARIABLES = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
BROKER_SETTINGS = ("broker_url", "broker_read_url", "broker_write_url")

_ENCRYPTED = {"amqp": "amqps", "pyamqp": "amqps", "redis": "rediss"}
TLS_FILES = {"ca_certs": "tls_ca", "certfile": "tls_cert", "keyfile": "tls_key"}  # of ``broker_use_ssl``, in [broker]
_UNCHECKED = (ssl.CERT_NONE, "CERT_NONE", "none")

# Transport options for Redis that change nothing of what is read and written: greenworker has settings of its own for
# these, or does without.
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
LAYOUT = ("global_keyprefix", "sep", "priority_steps")  # transport options that are settings of [broker], too
_SENTINEL_LOGIN = ("username", "password")  # keys of ``sentinel_kwargs``


# --- what the project says


def with_broker(settings: Settings, celery: Any) -> Settings:
    """``settings`` with the project's broker, unless somebody has set ``[broker] url``.

    A URL that has to be served through kombu's transport begins with KOMBU_PREFIX afterwards. Also sets ``[worker]
    queue_order``, unless somebody has, to what the project has as ``queue_order_strategy``.
    """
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


def _make_kombu(celery: Any, url: str, **options: Any) -> Any:
    """A kombu connection with the project's options. kombu expects one URL for each sentinel, and no query."""
    if scheme_of(url) == SENTINEL:
        from greenworker.broker.redis.address import parse_address
        from greenworker.broker.redis.kombu import kombu_redis_url

        url = kombu_redis_url(parse_address(url))
    return celery.connection_for_read(url, **options)


def _layout(settings: Settings, celery: Any) -> dict[str, Any]:
    """How the project's clients name their keys in Redis, as far as no setting says it."""
    given = {name: value for name, value in _options(celery).items() if settings.origin("broker", name).is_default}
    layout = {name: given[name] for name in LAYOUT if given.get(name)}
    if "priority_steps" in layout:
        layout["priority_steps"] = tuple(map(str, layout["priority_steps"]))
    return layout


def is_redis(url: str) -> bool:
    """Whether this is a Redis that greenworker's own driver could serve. Celery has options for Redis alone."""
    return broker_of(url).driver == "redis"


def _options(celery: Any) -> Mapping[str, Any]:
    return celery.conf.broker_transport_options or {}


def _urls(celery: Any) -> Iterator[str]:
    """The URLs of the brokers that the project consumes from, in the order in which it fails over."""
    alternatives: list[str] = celery.connection_for_read().alt or [celery.conf.broker_read_url or "amqp://"]
    if scheme_of(alternatives[0]) == SENTINEL:
        yield _sentinel_url(celery, alternatives)
        return
    for url in alternatives:
        is_ours = driver_of(url).takes_login or not scheme_of(url)
        if is_ours and not callable(celery.conf.broker_password):
            # With user, password and virtual host, for which a project may have settings of their own. (A function for
            # the password is called anew for each connection.)
            yield str(celery.connection_for_read(url).as_uri(include_password=True))
        else:
            yield url


def _sentinel_url(celery: Any, urls: list[str]) -> str:
    """One URL with all sentinels, and with what the project says of them in its transport options."""
    options = _options(celery)
    query = {"master_name": options.get("master_name", "")}
    login = options.get("sentinel_kwargs") or {}
    query |= {f"sentinel_{key}": login[key] for key in _SENTINEL_LOGIN if login.get(key)}
    text = "&".join(f"{key}={quote(str(value), safe='')}" for key, value in query.items())
    return BROKER_URLS.parse(f"{';'.join(urls)}?{text}")[0]


def _with_driver(url: str, celery: Any) -> str:
    """``url``, with KOMBU_PREFIX if it is a Redis that the project uses in a way that only kombu's transport knows."""
    why = _only_kombu(celery) if is_redis(url) else []
    if scheme_of(url) == SENTINEL and not _supports_sentinel_kwargs(celery):
        why.append("sentinel_kwargs")
    if not why:
        return url
    logger.warning(
        "Broker %s is served through kombu's transport, which is slower than greenworker's own driver and knows no "
        "leases: the Celery project uses %s",
        *(mask_url(url), ", ".join(why)),
    )
    return f"{KOMBU_PREFIX}{url}"


def _only_kombu(celery: Any) -> list[str]:
    """What the project sets for Redis that greenworker's own driver cannot do."""
    from kombu.transport.redis import Channel, SentinelChannel

    options = _options(celery)
    known = {*SentinelChannel.from_transport_options} - _TUNING - {"sentinel_kwargs", "queue_order_strategy", *LAYOUT}
    why = sorted(name for name in known & {*options} if options[name] != getattr(SentinelChannel, name, None))
    if options.get("queue_order_strategy", Channel.queue_order_strategy) not in {"round_robin", "priority"}:
        why.append("queue_order_strategy")
    if not {*(options.get("priority_steps") or ())} <= {*range(10)}:
        why.append("priority_steps beyond 0 to 9")
    broadcasts = [
        queue.name
        for queue in celery.amqp.queues.consume_from.values()
        if any(each.exchange is not None and each.exchange.type == "fanout" for each in queue.bindings or [queue])
    ]
    return [*why, *(f"the fanout exchange of queue {name}" for name in broadcasts)]


def _supports_sentinel_kwargs(celery: Any) -> bool:
    """greenworker's own driver connects to the sentinels with their login, and with the TLS options of the master."""
    given = _options(celery).get("sentinel_kwargs") or {}
    others = {key: value for key, value in given.items() if value and key not in {*_SENTINEL_LOGIN, *_TUNING}}
    tls = celery.conf.broker_use_ssl
    expected = {"ssl": True, **tls} if tls and isinstance(tls, Mapping) else {}
    return others == {key: value for key, value in expected.items() if value}


def with_tls(settings: Settings, celery: Any) -> Settings:
    """``settings``, whose broker is the project's, with what ``broker_use_ssl`` and the URL's query say of TLS.

    Raises SettingsError for a file that is not there.
    """
    given = celery.connection_for_read().ssl
    url = settings.broker.url[0]
    if not given or not driver_of(url).takes_login:  # other transports get the project's options from kombu
        return settings
    if is_redis(url) and not isinstance(given, Mapping):  # kombu, too, connects without TLS then
        return settings
    options = {name.removeprefix("ssl_"): value for name, value in given.items()} if given is not True else {}
    changes: dict[str, Any] = {"url": tuple(map(_encrypted, settings.broker.url))}
    for name, key in TLS_FILES.items():
        file = options.get(name)
        if file is not None and settings.origin("broker", key).is_default:
            if not Path(file).is_file():
                raise SettingsError([f"broker_use_ssl of the Celery project: {name}: there is no file {str(file)!r}"])
            changes[key] = str(file)
    if settings.origin("broker", "tls_verify").is_default:
        changes["tls_verify"] = options.get("cert_reqs") not in _UNCHECKED
    return replace(settings, broker=replace(settings.broker, **changes))


def _encrypted(url: str) -> str:
    scheme, _, rest = url.partition("://")
    if scheme.lower() == SENTINEL:
        return f"{url}&tls=yes"
    return f"{_ENCRYPTED.get(scheme.lower(), scheme)}://{rest}"


def results_url(celery: Any) -> str | None:
    """The project's result backend as a URL, for people, and for the places where greenworker can use a Redis of it.

    None if there is none.
    """
    given = celery.conf.result_backend
    if not given or given == "disabled":
        return None
    url = given if isinstance(given, str) else f"{given.__module__}.{given.__qualname__}"
    if "://" not in url:
        url = f"{url.replace(':', '.')}://"  # a name, such as django-db
    if scheme_of(url) in {"rediss", SENTINEL}:
        return f"celery+{url}"  # which only Celery's backend can reach: it has options of its own for TLS and the like
    return url


# --- what the operator says instead


def heed_command_variables() -> None:
    """Read the variables that Celery's command takes for its options -b and --result-backend."""
    for name, variable in COMMANDS_VARIABLES.items():
        if os.environ.get(name):
            os.environ[variable] = os.environ[name]


def tell_broker(settings: Settings, celery: Any) -> None:
    """Have Celery's client use the broker of ``settings``."""
    kombu = driver_for(settings).for_kombu()
    text = ";".join(kombu.urls)
    on_command_line = settings.origin("broker", "url").kind == "override"
    for variable in BROKER_VARIABLES:
        # As Celery's own -b, so that programs which a task starts use this broker, too. A URL from a file, which may
        # be secret, is put into the environment only where another one stands that would count over it.
        if on_command_line or variable in os.environ:
            os.environ[variable] = text
    for name in BROKER_SETTINGS:
        set_value(celery, name, text)
    set_value(celery, "broker_use_ssl", kombu.ssl)
    options = celery.conf.broker_transport_options or {}
    set_value(celery, "broker_transport_options", {**options, **kombu.transport_options})


def tell_tls(settings: Settings, celery: Any) -> None:
    """Have Celery's client use the certificates of ``settings`` with the broker that the project names."""
    broker, names = settings.broker, {**TLS_FILES, "cert_reqs": "tls_verify"}
    said = {name: getattr(broker, key) for name, key in names.items() if settings.origin("broker", key).is_operators}
    if not said:
        return
    if "cert_reqs" in said:
        said["cert_reqs"] = ssl.CERT_REQUIRED if broker.tls_verify else ssl.CERT_NONE
    given = celery.conf.broker_use_ssl
    prefix = "ssl_" if is_redis(str(celery.conf.broker_read_url)) else ""
    changed = {f"{prefix}{name}": value for name, value in said.items()}
    set_value(celery, "broker_use_ssl", {**(given if isinstance(given, Mapping) else {}), **changed})


def tell_results(settings: Settings, celery: Any) -> None:
    """Have Celery store results in ``[results] url``. Raises SettingsError if it has no backend for that."""
    url = settings.results.url or "disabled"
    if scheme_of(url) == EMBEDDED:
        raise SettingsError(
            [
                f"[results] url: expected a store that Celery has a backend for, such as redis://host:6379/0, since it "
                f"stores the results of a Celery project; got {EMBEDDED}://, which only greenworker's Apps can use"
            ]
        )
    if is_redis(url):
        url = _results_for_celery(url, settings, celery)
    if "CELERY_RESULT_BACKEND" in os.environ or settings.origin("results", "url").kind == "override":
        os.environ["CELERY_RESULT_BACKEND"] = url
    set_value(celery, "result_backend", url)


def _results_for_celery(url: str, settings: Settings, celery: Any) -> str:
    from greenworker.broker.redis.address import parse_address
    from greenworker.broker.redis.kombu import kombu_redis_url, sentinel_options, tls_options

    address = parse_address(url)
    if address.tls:
        set_value(celery, "redis_backend_use_ssl", tls_options(connection_options(settings)))
    if address.master_name is not None:
        given = celery.conf.result_backend_transport_options or {}
        options = sentinel_options(address, connection_options(settings))
        options["sentinel_kwargs"] = {**(given.get("sentinel_kwargs") or {}), **options["sentinel_kwargs"]}
        set_value(celery, "result_backend_transport_options", {**given, **options})
        return kombu_redis_url(address)
    return url if address.path is not None else kombu_redis_url(address)
