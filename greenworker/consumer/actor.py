"""Agents, which run alongside the tasks: their base class, their threads, and the Agent step.

Invariant: whatever an agent does (raise, hang, take minutes), tasks keep running and the agent never has more than one
thread.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.threads import LoopThread
from greenworker.bootsteps import ConsumerStep
from greenworker.bootsteps.order import load_class
from greenworker.errors import BrokerError

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

logger = logging.getLogger(__name__)

BUILTIN_AGENTS = {
    "backlog": "greenworker.consumer.backlog:Backlog",
    "throttle": "greenworker.consumer.throttle:Throttle",
}

MAX_RETRY_DELAY = 60.0  # maximum backoff in seconds for a failing agent
STOP_TIMEOUT = 1.0  # seconds that a reconnect or shutdown waits for an agent to stop


class Actor:
    """Base class for agents. All methods except ``info`` run in the agent's own thread and may block."""

    interval: ClassVar[float] = 5.0  # seconds between calls to ``act``

    def __init__(self, consumer: Consumer) -> None:
        """Called once, before connecting. ``consumer.parts`` holds what agents may inspect and change."""
        self.consumer = consumer

    def start(self) -> None:
        """Called after each connect to the broker, including reconnects."""

    def act(self) -> None:
        """Do the agent's work. Called every ``interval`` seconds."""

    def stop(self) -> None:
        """Release whatever ``start`` and ``act`` opened. Called when the connection is lost or about to close."""

    def info(self) -> Mapping[str, Any]:
        """Return JSON-serializable status for remote control. May be called from any thread and must not block."""
        return {}


class ActorThread:
    """Runs one agent in a restartable thread."""

    def __init__(self, name: str, actor: Actor) -> None:
        self.actor = actor
        self._name = name
        self._thread = LoopThread(f"agent {name}", self._serve)

    def start(self) -> None:
        """Start the agent. Idempotent. If it is still hung from before the last ``stop``, its thread is reused."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the agent and wait up to STOP_TIMEOUT. Idempotent, and safe to call before ``start``."""
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("Agent %s did not stop within %g s; continuing without it", self._name, STOP_TIMEOUT)

    def _serve(self) -> None:
        """Call the agent's ``start``, then ``act`` until stopped, then ``stop``."""
        started, delay = False, 0.0
        while not self._thread.pause(delay):
            try:
                if not started:
                    self.actor.start()
                    started = True
                self.actor.act()
                delay = self.actor.interval
            except BrokerError as exc:  # the message is enough; no traceback needed
                delay = self._next_delay(delay)
                logger.warning("Agent %s will retry in %g s: %s", self._name, delay, exc)
            except BaseException:  # includes SystemExit; the next attempt may succeed
                delay = self._next_delay(delay)
                logger.exception("Agent %s failed; retrying in %g s", self._name, delay)
        try:
            self.actor.stop()
        except BaseException:  # as above
            logger.exception("Agent %s failed to stop", self._name)

    def _next_delay(self, delay: float) -> float:
        return min(max(delay, self.actor.interval) * 2, MAX_RETRY_DELAY)


class Agent(ConsumerStep["Consumer"]):
    """Runs the agents listed in ``[agent] class`` and sets ``consumer.agents``."""

    name: ClassVar[str] = "agent"
    requires: ClassVar[tuple[str, ...]] = ("tasks",)

    def include_if(self, consumer: Consumer) -> bool:
        return bool(consumer.parts.settings.agent.class_)

    def create(self, consumer: Consumer) -> None:
        consumer.agents = {name: find_agent(name)(consumer) for name in consumer.parts.settings.agent.class_}
        self._threads = [ActorThread(name, actor) for name, actor in consumer.agents.items()]

    def start(self, consumer: Consumer) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self, consumer: Consumer) -> None:
        for thread in self._threads:
            thread.stop()

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {name: dict(actor.info()) for name, actor in consumer.agents.items()}


def find_agent(name: str) -> type[Actor]:
    """Return the class for an ``[agent] class`` entry. Raises SettingsError."""
    return load_class("[agent] class", BUILTIN_AGENTS.get(name, name), Actor)
