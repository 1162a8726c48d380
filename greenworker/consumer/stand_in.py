"""Answers pings and sends heartbeat events from a native thread while a task blocks the event loop.

The thread has its own connection, so the listener still gets every command. The rules of execution/watchdog/blocking.py
apply.
"""

import logging
import os
import time
from contextlib import ExitStack
from typing import Any

from greenworker.consumer.consumer import Consumer
from greenworker.execution.watchdog.blocking import LONG_BLOCK
from greenworker.green.base import Backend
from greenworker.green.stacks import log_without_locks
from greenworker.protocol.events import encode_event, encode_events

logger = logging.getLogger(__name__)

LINGER = 10.0  # seconds that the thread stays after a block, so that frequent blocks share a connection
RETRY_DELAY = 5.0


class StandIn:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._deadline = 0.0  # when the thread ends; written by the watchdog
        self._start_at = 0.0  # when another may start; infinite while one runs

    def on_block(self, consumer: Consumer, now: float, due: float) -> None:
        """Start or prolong the thread. The watchdog calls this while the loop has been overdue since ``due``."""
        if consumer.controller.is_told_to_pause and not consumer.queues.quiet:
            self._deadline = 0.0  # in a reload, a successor has our name now, and the blocked loop cannot rename us
        elif now - due > LONG_BLOCK and consumer.pool.busy and consumer.parts.settings.cluster.control:
            self._deadline = min(now + LINGER, due + consumer.parts.settings.guardian.hang_after)
            if self._start_at <= now < self._deadline and (client := consumer.listener.native_client):
                self._start_at = float("inf")
                self._backend.original("_thread", "start_new_thread")(self._serve, (consumer, client))

    def _serve(self, consumer: Consumer, client: Any) -> None:
        try:
            control: Any = consumer.blueprint.step("control")
            namespace = consumer.parts.settings.cluster.control_exchange
            with ExitStack() as stack:
                client.open(stack, f"{time.time_ns()}.{consumer.hostname}", namespace)
                command = None
                # A listener that reconnects pings its own name, and would take our reply for another node's.
                while time.monotonic() < self._deadline and consumer.listener.native_client is client:
                    if command is not None:
                        control.mailbox.answer_ping(command, client.publish)
                    self._beat_if_overdue(consumer, client)
                    command = client.receive(LONG_BLOCK)
            self._start_at = 0.0
        except Exception as exc:  # the watchdog starts another thread
            self._start_at = time.monotonic() + RETRY_DELAY
            text = "Cannot answer pings while a task blocks the event loop; check the broker, or probe /livez: %r"
            log_without_locks(self._backend.original("select", "poll"), logger, logging.WARNING, text, exc)

    def _beat_if_overdue(self, consumer: Consumer, client: Any) -> None:
        heart: Any = consumer.blueprint.step("heart")
        if time.monotonic() > heart.due_at + LONG_BLOCK and not consumer.parts.handover.replaced:
            heart.due_at = time.monotonic() + heart.fields["freq"] - LONG_BLOCK
            event = encode_event("worker-heartbeat", {**heart.fields, "active": consumer.pool.busy})
            key, envelope = encode_events([event], consumer.hostname, os.getpid(), consumer.parts.logical_clock.value)
            client.publish(envelope, consumer.parts.settings.events.exchange, key)
