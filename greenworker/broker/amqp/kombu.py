"""Opens kombu connections to RabbitMQ with our own transport. All of greenworker's AMQP connections come from here."""

from __future__ import annotations

import copy
import math
import ssl
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import urlsplit

from amqp.exceptions import NotFound, ResourceLocked

from greenworker.broker.amqp.connection import AmqpSSLTransport, AmqpTransport
from greenworker.broker.connection import ConnectionOptions, kombu_url, open_kombu, with_url_parameters
from greenworker.broker.listening import ListeningConnection
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter
from greenworker.protocol.pidbox import NOOP_COMMAND, TRANSIENT
from greenworker.settings.urls import is_encrypted, without_parameters

COUNT_TIMEOUT = 1.0  # seconds
LOCK_INTERVAL = 10.0  # seconds between attempts to get a locked queue


class AmqpListening(ListeningConnection):
    """See ListeningConnection. ``kombu`` may also be a stock kombu connection."""

    _locked: str | None = None  # the name of a queue that ``take_over`` has replaced
    _retry_at = 0.0  # monotonic

    def claim(self, channel: Any, queue: Any) -> bool:
        if not self._declare_queue(queue):
            return False
        # A durable queue has no lock. Its consumers show whether it is taken.
        return bool(queue.exclusive or not queue(channel).queue_declare(passive=True).consumer_count)

    def take_over(self, channel: Any, queue: Any) -> Any:
        """Return a queue with another name and the same binding, if ``queue`` is still locked.

        RabbitMQ 4.2 keeps the exclusive queues of a dead cluster node until that node returns.
        """
        if self._declare_queue(queue):
            return queue
        self._locked, substitute = queue.name, copy.copy(queue)
        substitute.name = f"{uuid.uuid4().hex[:8]}.{queue.name}"
        substitute.durable = False
        substitute.exclusive = True
        return substitute

    def check_alive(self) -> float:
        """Also lock the name of a replaced queue once it is free, so that no other node can start with our name."""
        if self._locked is not None and time.monotonic() >= self._retry_at:
            self._retry_at = time.monotonic() + LOCK_INTERVAL
            if self._declare(lambda spare: spare.queue_declare(self._locked, exclusive=True)):
                self._locked = None
        return super().check_alive()

    def _declare_queue(self, queue: Any) -> bool:
        return self._declare(lambda spare: queue(spare).queue_declare())

    def _declare(self, declare: Callable[[Any], object]) -> bool:
        """Call ``declare`` with a spare channel, because a refusal closes it. Return False if the queue is locked."""
        try:
            with self.kombu.channel() as spare:
                declare(spare)
        except (ResourceLocked, NotFound):  # NotFound: its node is down
            return False
        return True

    def count_others(self, mailbox: Any) -> int | None:
        """Probe with a mandatory message: RabbitMQ returns it if no queue is bound, and then confirms it.

        During a resource alarm it does neither, and stops reading from this connection.
        """
        connection, channel = self.kombu.connection, self.kombu.default_channel
        returned: list[bool] = []
        confirmed: list[bool] = []
        channel.events["basic_return"].add(lambda *_: returned.append(True))
        for answer in ("basic_ack", "basic_nack"):  # a nack: one of the queues is on a dead node
            channel.events[answer].add(lambda *_: confirmed.append(True))
        channel.confirm_select(nowait=True)
        mailbox.exchange(channel).declare(nowait=True)
        message = channel.prepare_message(
            NOOP_COMMAND, None, "application/json", "utf-8", {}, {"delivery_mode": TRANSIENT}
        )
        # With ``confirm_publish``, the instance has a method of its own, which would wait for the confirm.
        type(channel).basic_publish(channel, message, mailbox.exchange.name, mandatory=True)
        deadline = time.monotonic() + COUNT_TIMEOUT
        while not confirmed:
            if getattr(connection, "blocked", False):  # only our own connections have this attribute
                raise BrokerError("RabbitMQ is not accepting messages")
            connection.drain_events(timeout=max(0.0, deadline - time.monotonic()))
        return 0 if returned else None


def open_amqp(url: str, options: ConnectionOptions, waiter: LoopWaiter | None = None) -> Any:
    """Return an open ``kombu.Connection`` whose ``connection`` is an AmqpConnection. Raise like ``open_kombu``.

    ``waiter`` is what the loop that will own the connection uses to wait for the socket.
    """
    options = with_url_parameters(options, url)
    return open_kombu(url, lambda: _make_connection(without_parameters(url), options, waiter))


def _make_connection(url: str, options: ConnectionOptions, waiter: LoopWaiter | None) -> Any:
    tls = tls_parameters(url, options)
    transport_options: Mapping[str, Any] = {
        "waiter": waiter,
        "reply_timeout": options.reply_timeout,
        "on_blocked": options.on_blocked,
        "on_unblocked": options.on_unblocked,
        "confirm_publish": False,  # overrides a Celery project's option: we handle confirms ourselves
    }
    return options.make_kombu(
        kombu_url(url),
        transport=AmqpSSLTransport if tls else AmqpTransport,
        ssl=tls or None,
        heartbeat=math.ceil(options.heartbeat),  # AMQP uses whole seconds, and 0.5 rounded down would mean off
        connect_timeout=options.connect_timeout,
        transport_options=transport_options,
    )


def tls_parameters(url: str, options: ConnectionOptions) -> dict[str, Any] | bool:
    """Return the ``ssl`` argument for a py-amqp connection, or False for a URL without TLS.

    Unless verification is off, the broker's certificate is verified against the configured CAs or the system's.
    """
    if not is_encrypted(url):
        return False
    check_hostname = options.tls_verify and options.tls_check_hostname
    parameters: dict[str, Any] = {
        "cert_reqs": ssl.CERT_REQUIRED if options.tls_verify else ssl.CERT_NONE,
        # py-amqp checks the host name whenever it gets one, which ssl does not allow without verification
        "server_hostname": urlsplit(kombu_url(url)).hostname if check_hostname else None,
        "ca_certs": options.tls_ca,  # None means the system's CAs
        "certfile": options.tls_cert,
        "keyfile": options.tls_key,
    }
    return {key: value for key, value in parameters.items() if value is not None}
