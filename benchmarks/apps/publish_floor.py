"""The floor of sending to RabbitMQ: the bytes of one message, written again and again, and confirmed together."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace

from benchmarks.apps.amqp_connection import open_channel
from benchmarks.work import BROKER
from greenworker import App
from greenworker.broker.amqp.codec import FrameEncoder

TIMEOUT = 30.0  # seconds for the confirms of one batch


class Sender:
    """Has of a task what publishing.py needs of the floor."""

    def __init__(self) -> None:
        channel = open_channel()
        self._connection = channel.connection
        channel.confirm_select()
        channel.events["basic_ack"].add(self._on_ack)
        encoder = FrameEncoder(channel.channel_id, self._connection.frame_max)
        outgoing = App("floor", broker=BROKER).prepare("noop", (), {}, {})
        self._message = encoder.publish(outgoing.envelope, "", "celery", mandatory=False)
        self._sent = self._confirmed = 0

    def bulk(self, calls: Sequence[object]) -> None:
        """Send as many messages as there are ``calls``; returns when the last is confirmed."""
        self._sent += len(calls)
        self._connection.transport.write(self._message * len(calls))
        while self._confirmed < self._sent:
            self._connection.drain_events(timeout=TIMEOUT)

    def _on_ack(self, tag: int, multiple: bool) -> None:
        self._confirmed = max(self._confirmed, tag)  # RabbitMQ confirms a queue's messages in order


app = SimpleNamespace(tasks={"noop": Sender()})
