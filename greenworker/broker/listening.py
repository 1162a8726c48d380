"""A kombu connection used to listen for broadcasts, with the broker-specific operations that kombu lacks."""

from __future__ import annotations

import socket
from typing import Any

from greenworker.errors import BrokerError, StateFolderError

POLL_TIMEOUT = 1.0  # seconds per wait for messages


class ListeningConnection:
    """Wraps ``kombu``, an open connection used by one thread or greenlet. Any other may call ``interrupt``."""

    copies_per_consumer = False  # whether consumers of the same queue each get a copy of a broadcast

    def __init__(self, kombu: Any) -> None:
        self.kombu = kombu

    @property
    def polling_interval(self) -> float:
        """Seconds between polls, if the transport polls the broker.

        0 if the transport blocks instead, in a wait that ``interrupt`` can end.
        """
        transport = self.kombu.transport
        return float(transport.polling_interval) if getattr(type(transport), "polling_interval", None) else 0.0

    @property
    def errors(self) -> tuple[type[Exception], ...]:
        """The exceptions that the connection and its channels raise if it is lost or the broker refuses a request."""
        return (OSError, StateFolderError, BrokerError, *self.kombu.connection_errors, *self.kombu.channel_errors)

    def claim(self, channel: Any, queue: Any) -> bool:
        """Try to claim ``queue`` exclusively. Return False if another consumer owns it, or owned it and died."""
        return True

    def take_over(self, channel: Any, queue: Any) -> Any:
        """Return the queue to consume after ``claim`` has failed for ``queue``."""
        return queue

    def begin(self) -> None:
        """Make the broker start delivering now.

        The Redis transport would otherwise subscribe at the first ``drain_events`` and miss earlier broadcasts.
        """

    def count_others(self, mailbox: Any) -> int | None:
        """Return how many other queues are bound to the fanout exchange of ``mailbox``, this node's kombu Queue.

        Return None if there are some but the broker does not say how many. Call this before binding ``mailbox``,
        because not every broker can exclude it. Raise one of ``errors`` on failure; the connection is unusable after
        that.
        """
        channel = self.kombu.default_channel
        mailbox.exchange(channel).declare()
        if not hasattr(channel, "get_table"):  # only kombu's virtual transports have it
            return None
        return len({queue for _, _, queue in channel.get_table(mailbox.exchange.name)} - {mailbox.name})

    def check_alive(self) -> float:
        """Check that the broker is still alive, and return the seconds until the next check.

        Raise one of ``errors`` if it is not.
        """
        if self.kombu.supports_heartbeats and self.kombu.heartbeat:
            self.kombu.heartbeat_check()
            return float(self.kombu.heartbeat) / 4
        return POLL_TIMEOUT

    def native_client(self) -> Any:
        """Return a client with which a native thread can listen too, or None. Call this after ``begin``."""
        if self.kombu.transport.driver_name != "py-amqp":
            return None
        from greenworker.broker.native.amqp import NativeAmqpClient

        return NativeAmqpClient(self.kombu.connection)

    def keep_alive(self) -> None:
        """See Source.keep_alive. Only greenworker's own transports need it."""
        opened = self.kombu._connection  # the ``connection`` property would reconnect
        if hasattr(opened, "keep_alive"):
            opened.keep_alive()

    def interrupt(self) -> None:
        """Shut down the connection, so that any wait on it fails immediately."""
        if not self.kombu.connected:
            return  # the code below would make kombu reconnect
        for sock in self.sockets():
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # already closed

    def sockets(self) -> list[Any]:
        """Return the open sockets. The embedded broker has none."""
        sock = getattr(self.kombu._connection, "sock", None)
        return [sock] if sock else []
