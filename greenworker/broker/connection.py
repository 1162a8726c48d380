"""Connection options, failover and actionable connection errors, shared by all drivers."""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from amqp.exceptions import AccessRefused, NotAllowed, UnexpectedFrame
from kombu.connection import Connection

from greenworker.base.records import record
from greenworker.errors import BrokerError, StateFolderError
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import PARAMETERS, is_postgresql, parameters_of, split_postgresql

# URL prefix that selects kombu's transport even though greenworker has a native driver for the scheme. Celery projects
# need it if they use options that only kombu understands.
KOMBU_PREFIX = "kombu+"
MIN_CONNECT_TIMEOUT = 0.1  # minimum seconds shared by the remaining brokers, even after the deadline

_NOT_VERIFIED = frozenset({"none", "cert_none", "verify_none", "false", "no", "0"})
_REFUSALS = (AccessRefused, NotAllowed, ssl.SSLCertVerificationError)


class ConnectionLostError(BrokerError):
    """The connection broke or the broker closed it. Unsettled messages will be redelivered."""


class LoginRefusedError(BrokerError):
    """The broker is reachable but rejects our user, password, permissions or certificate. Retrying is pointless."""


@record
class ConnectionOptions:
    """Connection options that apply to any URL. Durations are in seconds; a ``heartbeat`` of 0 disables heartbeats.

    * ``reply_timeout``: how long to wait for a reply when there are no heartbeats to show that the broker is alive.
    * ``on_blocked``: called with the reason when RabbitMQ blocks publishing. ``on_unblocked``: called when it resumes.
    * ``section``: the settings section that the URL comes from, for error messages.
    * ``make_kombu``: creates an unopened kombu Connection and takes the same arguments. A Celery project supplies its
      own, which adds the project's transport options, login method and so on. The native Redis driver does not use it.
    * ``global_keyprefix``, ``sep``, ``priority_steps``: kombu's Redis transport options. Empty means kombu's default.
    * ``tls_check_hostname``: if False, a verified certificate may be for any host.
    * ``redis_tls``: a Celery project's other ``ssl_*`` arguments for redis-py, such as ``ssl_ca_data``.
    """

    connect_timeout: float = 5.0
    heartbeat: float = 30.0
    reply_timeout: float = 30.0
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_verify: bool = True
    tls_check_hostname: bool = True
    redis_tls: Mapping[str, Any] | None = None
    on_blocked: Callable[[str], None] | None = None
    on_unblocked: Callable[[], None] | None = None
    section: str = "broker"
    make_kombu: Callable[..., Any] = Connection
    global_keyprefix: str = ""
    sep: str = ""
    priority_steps: Sequence[int] = ()


def with_url_parameters(options: ConnectionOptions, url: str) -> ConnectionOptions:
    """Return ``options`` updated with the query parameters of ``url``. Raise BrokerError for a non-numeric duration."""
    changes: dict[str, Any] = {}
    for name, value in parameters_of(url).items():
        field = PARAMETERS.get(name)
        if field == "verify":
            changes["tls_verify"] = changes.get("tls_verify", True) and value.lower() not in _NOT_VERIFIED
        elif field == "tls_check_hostname":
            changes[field] = value.lower() not in _NOT_VERIFIED
        elif field in {"heartbeat", "connect_timeout", "milliseconds"}:
            try:
                seconds = float(value)
            except ValueError:
                raise BrokerError(f"broker {mask_url(url)}: {name}: expected a number, got {value!r}") from None
            changes |= {"connect_timeout": seconds / 1000} if field == "milliseconds" else {field: seconds}
        elif field is not None:
            changes[field] = value
    return replace(options, **changes) if changes else options


def kombu_url(url: str) -> str:
    """Return ``url`` with the characters that kombu would misparse percent-encoded.

    kombu splits URLs at ``;``, and a password may contain any character. As in ``mask_url``, the credentials end at the
    last ``@``, so logs show the host that is actually used. For PostgreSQL, see ``split_postgresql``.
    """
    if is_postgresql(url):
        start, hosts, end = split_postgresql(url)
        # urllib refuses a list of hosts in brackets. libpq needs none if the colons are escaped.
        return start + re.sub(r"\[([^\]]+)\]", lambda host: host[1].replace(":", "%3A"), hosts) + end
    scheme, _, rest = url.partition("://")
    credentials, at, location = rest.rpartition("@")
    return f"{scheme.lower()}://{quote(credentials, safe=':%!$&()*+,=~')}{at}{location.replace(';', '%3B')}"


def open_kombu(url: str, make: Callable[[], Any]) -> Any:
    """Create a ``kombu.Connection`` (kombu is untyped) with ``make``, connect it and return it.

    Raise BrokerError if the broker is unreachable, or LoginRefusedError if it rejects the login. The error message
    never contains the password.
    """
    try:
        connection = make()
        connection.transport  # noqa: B018 - an unknown transport raises here, where it is reported as a bad URL
    except (ValueError, KeyError, ImportError) as exc:
        # Don't chain the original error: a ValueError may quote part of the password ("port could not be cast
        # ...'pass'").
        raise BrokerError(f"broker {mask_url(url)}: {_describe_url_error(exc)}") from None
    try:
        # connect() would try twice, two seconds apart. Retrying is up to the caller.
        connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
    except StateFolderError:
        raise
    except Exception as exc:  # transports raise many exception types; callers get one, with advice
        connection.collect()
        kind = LoginRefusedError if isinstance(exc, _REFUSALS) else BrokerError
        reason = _describe_url_error(exc) if isinstance(exc, ImportError) else describe_connect_error(exc)
        raise kind(f"broker {mask_url(url)}: {reason}") from exc
    return connection


def open_first(
    urls: Sequence[str],
    options: ConnectionOptions,
    deadline: float,
    opener: Callable[[str, ConnectionOptions], Any],
) -> Any:
    """Connect with ``opener`` to the first broker in a failover list that responds before the monotonic ``deadline``.

    The time left is divided among the brokers not yet tried, so an unresponsive one cannot use it all up. Raise
    BrokerError with every broker's failure, or LoginRefusedError if all of them rejected the login.
    """
    errors: list[BrokerError] = []
    for index, url in enumerate(urls):
        share = max(MIN_CONNECT_TIMEOUT, deadline - time.monotonic()) / (len(urls) - index)
        try:
            return opener(url, replace(options, connect_timeout=min(options.connect_timeout, share)))
        except BrokerError as exc:
            errors.append(exc)
    if len(errors) == 1:
        raise errors[0]
    refused = bool(errors) and all(isinstance(error, LoginRefusedError) for error in errors)
    kind = LoginRefusedError if refused else BrokerError
    raise kind("; ".join(map(str, errors)) or "no broker URL is set")


def _describe_url_error(exc: Exception) -> str:
    if isinstance(exc, ValueError):
        return "invalid URL: expected scheme://user:password@host:port/vhost"
    if isinstance(exc, ImportError):
        advice = "; for Redis, install greenworker[redis]" if exc.name in ("redis", "packaging") else ""
        return f"its transport needs a package that is not installed: {exc.name or exc}{advice}"
    return "kombu has no such transport; greenworker is built for amqp://, redis://, postgresql:// and sqlite://"


def describe_connect_error(exc: Exception, section: str = "broker") -> str:
    """Explain why a connection could not be opened, and how to fix it if that is known."""
    text = f"{type(exc).__name__}: {exc}" if str(exc) else type(exc).__name__
    server = "broker" if section == "broker" else "server"
    reasons: tuple[tuple[type[Exception], str], ...] = (
        (AccessRefused, f"login refused: check the user and password in [{section}] url"),
        (NotAllowed, f"access to the virtual host refused: {getattr(exc, 'reply_text', exc)}"),
        (UnexpectedFrame, "the server does not speak AMQP: is this the broker's AMQP port (5672, or 5671 for TLS)?"),
        (ConnectionRefusedError, f"connection refused: is the {server} running, and is the port right?"),
        (
            ConnectionError,
            f"the server closed the connection immediately ({getattr(exc, 'strerror', None) or exc}): does the URL "
            "scheme match this port (amqp:// or redis://; amqps:// or rediss:// for TLS)?",
        ),
        (
            socket.gaierror,
            f"host name not found ({getattr(exc, 'strerror', exc)}): "
            f"check the name in [{section}] url, and this machine's DNS",
        ),
        (
            TimeoutError,
            "no answer within [broker] connect_timeout: check the host and port, and any firewall in between",
        ),
        (
            ssl.SSLCertVerificationError,
            f"its certificate is not trusted ({getattr(exc, 'verify_message', exc)}): "
            + _certificate_advice(getattr(exc, "verify_code", 0), section),
        ),
        (ssl.SSLError, f"TLS failed ({getattr(exc, 'reason', None) or exc}): is this the broker's TLS port?"),
    )
    return next((reason for kind, reason in reasons if isinstance(exc, kind)), text)


def _certificate_advice(code: int, section: str) -> str:
    """Return advice for a rejected certificate. ``code`` is OpenSSL's X509_V_ERR number."""
    if code in {9, 10}:  # not valid yet, expired
        return "renew it, or set this machine's clock"
    if code in {62, 64}:  # host name mismatch, IP address mismatch
        return f"use a host name from the certificate in [{section}] url"
    if 80 <= code <= 94:  # errors that only occur with X509_V_FLAG_X509_STRICT
        return (
            "Python 3.13 and later require this, regardless of [broker] tls_ca; reissue the CA certificate "
            "with basicConstraints = critical,CA:TRUE, subjectKeyIdentifier = hash, keyUsage = critical,keyCertSign, "
            "and the broker's certificate with authorityKeyIdentifier = keyid"
        )
    return "set [broker] tls_ca to the file with its CA certificate"


def queue_depth(connection: Any, name: str) -> int | None:
    """Return the number of ready messages in the queue, or None if it does not exist. Raise BrokerError on failure."""
    errors = channel_errors(connection)
    try:
        channel = connection.channel()  # a new one per call, because a missing queue closes the channel
        try:
            return int(channel.queue_declare(queue=name, passive=True).message_count)
        finally:
            with contextlib.suppress(*errors):
                channel.close()  # py-amqp reopens it after an error, and a connection has only 2,047 channels
    except errors as exc:
        if getattr(exc, "reply_code", getattr(exc, "code", None)) in {404, "404"}:
            return None
        raise BrokerError(f"queue {name!r}: {exc}") from exc


def channel_errors(connection: Any) -> tuple[type[Exception], ...]:
    """Return the exception types that a request on a channel of ``connection`` may raise."""
    return (*connection.channel_errors, *connection.connection_errors)
