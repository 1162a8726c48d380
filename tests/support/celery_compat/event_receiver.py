"""Celery's event receiver, as used by Flower and ``celery events``, running in a thread of the test."""

from __future__ import annotations

import threading
import time
from typing import Any, Self

import celery
from celery.events.state import State

from tests.support.polling import wait_until

START_TIMEOUT = STOP_TIMEOUT = 10.0
PROBE = "probe-sent"


class EventReceiver:
    """A context manager that receives every event on the broker at ``url``.

    ``events`` are in order of arrival, and ``state`` is the cluster state that a monitor derives from them.
    ``settings`` are Celery's.
    """

    def __init__(self, url: str, **settings: object) -> None:
        self.events: list[dict[str, Any]] = []
        self.state = State()
        self._app = celery.Celery("monitor", broker=url, set_as_current=False)
        self._app.conf.update(settings)
        self._probed = threading.Event()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="event receiver", daemon=True)

    def of(self, kind: str) -> list[dict[str, Any]]:
        """Return all events of a type."""
        return [event for event in self.events if event["type"] == kind]

    def wait_for(self, kind: str, count: int = 1, timeout: float = 20.0) -> None:
        """Wait until ``count`` events of a type have arrived."""
        wait_until(
            lambda: len(self.of(kind)) >= count,
            timeout,
            f"{count} events {kind}",
            state=lambda: [event["type"] for event in self.events],
        )

    def __enter__(self) -> Self:
        self._thread.start()
        deadline = time.monotonic() + START_TIMEOUT
        with self._app.events.default_dispatcher() as dispatcher:
            while not self._probed.wait(0.05):  # the only way to know that kombu has subscribed
                assert time.monotonic() < deadline, "the receiver does not listen"
                dispatcher.send(PROBE)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stopping = True
        self._thread.join(STOP_TIMEOUT)
        self._app.close()

    def _run(self) -> None:
        with self._app.connection_for_read() as connection:
            receiver = self._app.events.Receiver(connection, handlers={"*": self._receive, PROBE: self._probe})
            with receiver.consumer_context(wakeup=False) as (own, _, _):
                while not self._stopping:
                    try:
                        own.drain_events(timeout=0.2)
                    except TimeoutError:
                        pass  # no event arrived

    def _probe(self, event: dict[str, Any]) -> None:
        self._probed.set()

    def _receive(self, event: dict[str, Any]) -> None:
        self.state.event(dict(event))
        self.events.append(event)
