"""What all drivers need to connect: the options, how to fail over, and errors that say what is wrong and what to do."""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from amqp.exceptions import AccessRefused, NotAllowed, UnexpectedFrame
from kombu.connection import Connection

from greenworker.base.records import record
from greenworker.errors import BrokerError, StateFolderError
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import PARAMETERS, parameters_of

# In front of a URL: kombu's transport is used, although greenworker has a driver of its own for this scheme. A Celery
# project needs that if it has options which only kombu knows.
KOMBU_PREFIX = "kombu+"
SHORTEST_TRY = 0.1  # seconds that the brokers still to be tried share at least, even if the deadline is over

_NOT_VERIFIED = frozenset({"none", "cert_none", "verify_none", "false", "no", "0"})
_REFUSALS = (AccessRefused, NotAllowed, ssl.SSLCertVerificationError)


class ConnectionLostError(BrokerError):
    """The connection broke, or the broker closed it. Messages that were not settled will be delivered again."""


class LoginRefusedError(BrokerError):
    """The broker answers but does not let us in: user, password, rights or certificate. Trying again is no use."""


@record
class ConnectionOptions:
    """How to connect, whatever the URL. Times in seconds; ``heartbeat`` 0 is off.

    ``reply_timeout``: how long a broker may take to answer, where no heartbeat says that it is there.
    ``on_blocked`` is called with the reason when RabbitMQ stops taking messages, ``on_unblocked`` when it takes them
    again. ``section``: the section of the settings that the URL comes from, for error messages.

    ``make_kombu`` makes the kombu Connection of a URL, which is not opened yet, and takes its arguments. A Celery
    project has its own, which adds what the project has set: transport options, the login method and the like. (It is
    not used for Redis, unless that is served through kombu.)

    The last three are kombu's transport options of the same names, for Redis; empty ones stand for kombu's defaults.
    """

    connect_timeout: float = 5.0
    heartbeat: float = 30.0
    reply_timeout: float = 30.0
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_verify: bool = True
    on_blocked: Callable[[str], None] | None = None
    on_unblocked: Callable[[], None] | None = None
    section: str = "broker"
    make_kombu: Callable[..., Any] = Connection
    global_keyprefix: str = ""
    sep: str = ""
    priority_steps: Sequence[int] = ()


def with_parameters(options: ConnectionOptions, url: str) -> ConnectionOptions:
    """``options`` with what stands behind the ? of ``url``. Raises BrokerError for a time that is no number."""
    changes: dict[str, Any] = {}
    for name, value in parameters_of(url).items():
        field = PARAMETERS.get(name)
        if field == "verify":
            changes["tls_verify"] = changes.get("tls_verify", True) and value.lower() not in _NOT_VERIFIED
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
    """``url`` as kombu reads it correctly: characters that it would misread are percent-encoded.

    kombu splits URLs at ``;``, and a password may contain any character. As in ``mask_url``, user and password end at
    the last ``@``, so that logs show the host that is really used.
    """
    scheme, _, rest = url.partition("://")
    user_part, at, place = rest.rpartition("@")
    return f"{scheme.lower()}://{quote(user_part, safe=':%!$&()*+,=~')}{at}{place.replace(';', '%3B')}"


def open_kombu(url: str, make: Callable[[], Any]) -> Any:
    """Make a ``kombu.Connection`` (untyped, as kombu is), and connect it.

    Raises BrokerError if the broker cannot be reached, and LoginRefusedError if it refuses us; their texts never
    contain the password.
    """
    try:
        connection = make()
        connection.transport  # noqa: B018 - raises for an unknown transport now, where it is reported as a wrong URL
    except (ValueError, KeyError, ImportError) as exc:
        # Without the original error: the text of a ValueError may contain a part of the password ("port could not be
        # cast ...'pass'").
        raise BrokerError(f"broker {mask_url(url)}: {_url_reason(exc)}") from None
    try:
        # Not connect(), which would try twice, two seconds apart: callers decide when to try again.
        connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
    except StateFolderError:
        raise
    except Exception as exc:  # drivers raise many kinds of errors; callers get one kind, which says what to do
        connection.collect()
        kind = LoginRefusedError if isinstance(exc, _REFUSALS) else BrokerError
        reason = _url_reason(exc) if isinstance(exc, ImportError) else reason_of(exc)
        raise kind(f"broker {mask_url(url)}: {reason}") from exc
    return connection


def open_first(
    urls: Sequence[str],
    options: ConnectionOptions,
    deadline: float,
    opener: Callable[[str, ConnectionOptions], Any],
) -> Any:
    """Connect with ``opener`` to the first broker of a failover list that answers, by the monotonic ``deadline``.

    The remaining time is divided among the brokers that are still to be tried, so that one that does not answer leaves
    time for the others. Raises BrokerError with the reasons of all brokers; LoginRefusedError if each refused us.
    """
    errors: list[BrokerError] = []
    for index, url in enumerate(urls):
        share = max(SHORTEST_TRY, deadline - time.monotonic()) / (len(urls) - index)
        try:
            return opener(url, replace(options, connect_timeout=min(options.connect_timeout, share)))
        except BrokerError as exc:
            errors.append(exc)
    refused = bool(errors) and all(isinstance(error, LoginRefusedError) for error in errors)
    kind = LoginRefusedError if refused else BrokerError
    raise kind("; ".join(map(str, errors)) or "no broker URL is set")


def _url_reason(exc: Exception) -> str:
    if isinstance(exc, ValueError):
        return "not a URL that can be read: expected scheme://user:password@host:port/vhost"
    if isinstance(exc, ImportError):
        return f"its transport needs a package that is not installed: {exc.name or exc}"
    return "kombu has no such transport; amqp://, amqps:// and sqlite:// are what greenworker is built for"


def reason_of(exc: Exception, section: str = "broker") -> str:
    """Tells people why a connection could not be opened, and what to do about it if that is known."""
    text = f"{type(exc).__name__}: {exc}" if str(exc) else type(exc).__name__
    server = "broker" if section == "broker" else "server"
    reasons: tuple[tuple[type[Exception], str], ...] = (
        (AccessRefused, f"login refused: check the user and password in [{section}] url"),
        (NotAllowed, f"access to the virtual host refused: {getattr(exc, 'reply_text', exc)}"),
        (UnexpectedFrame, "what answers there speaks no AMQP: is this the broker's AMQP port, 5672 (with TLS 5671)?"),
        (ConnectionRefusedError, f"connection refused: is the {server} running, and is the port right?"),
        (
            ConnectionError,
            f"it hung up at once ({getattr(exc, 'strerror', None) or exc}): does this port speak what the URL says, "
            "amqp:// or redis://, or the same with TLS, amqps:// or rediss://?",
        ),
        (
            socket.gaierror,
            f"the host's name was not found ({getattr(exc, 'strerror', exc)}): "
            f"check the name in [{section}] url, and this machine's DNS",
        ),
        (
            TimeoutError,
            "no answer within [broker] connect_timeout: are host and port right, and is there a firewall in between?",
        ),
        (
            ssl.SSLCertVerificationError,
            f"its certificate is not trusted ({getattr(exc, 'verify_message', exc)}): "
            + _cure_of_certificate(getattr(exc, "verify_code", 0), section),
        ),
        (ssl.SSLError, f"TLS failed ({getattr(exc, 'reason', None) or exc}): is this the broker's TLS port?"),
    )
    return next((reason for kind, reason in reasons if isinstance(exc, kind)), text)


def _cure_of_certificate(code: int, section: str) -> str:
    """What to do about a refused certificate; ``code`` is OpenSSL's X509_V_ERR number."""
    if code in {9, 10}:  # not valid yet, expired
        return "renew it, or set this machine's clock"
    if code in {62, 64}:  # another host name, another IP address
        return f"put a name that it was made for into [{section}] url"
    if 80 <= code <= 94:  # what only X509_V_FLAG_X509_STRICT refuses
        return (
            "Python 3.13 and later ask for this, whatever [broker] tls_ca says; make the authority's certificate anew "
            "with basicConstraints = critical,CA:TRUE, subjectKeyIdentifier = hash, keyUsage = critical,keyCertSign, "
            "and the broker's with authorityKeyIdentifier = keyid"
        )
    return "set [broker] tls_ca to the file with its authority's certificate"


def queue_depth(connection: Any, name: str) -> int | None:
    """How many messages of the queue no consumer has taken; None if there is no such queue. Raises BrokerError."""
    errors = channel_errors(connection)
    try:
        channel = connection.channel()  # a new one for each call, since to ask for a missing queue closes it
        try:
            return int(channel.queue_declare(queue=name, passive=True).message_count)
        finally:
            with contextlib.suppress(*errors):
                channel.close()  # py-amqp has opened it again after an error, and a connection has only 2,047
    except errors as exc:
        if getattr(exc, "reply_code", getattr(exc, "code", None)) in {404, "404"}:
            return None
        raise BrokerError(f"queue {name!r}: {exc}") from exc


def channel_errors(connection: Any) -> tuple[type[Exception], ...]:
    """The errors that a request on a channel of ``connection`` may raise."""
    return (*connection.channel_errors, *connection.connection_errors)
