"""Agents, which run beside the tasks: their base class, the thread that each of them runs in, and the Agent step.

The rule this file keeps: whatever an agent does (raise, hang, take minutes), the worker's tasks go on, and an agent
never has more than one thread.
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

SHIPPED = {
    "backlog": "greenworker.consumer.backlog:Backlog",
    "throttle": "greenworker.consumer.throttle:Throttle",
}

LONGEST_DELAY = 60.0  # seconds between two tries of an agent that fails
STOP_TIMEOUT = 1.0  # seconds that a reconnect or a shutdown waits for an agent to end


class Actor:
    """Base class of agents. All methods except ``info`` are called in the agent's own thread, and may wait."""

    interval: ClassVar[float] = 5.0  # seconds between two calls of ``act``

    def __init__(self, consumer: Consumer) -> None:
        """Called once, before there is a connection. ``consumer.parts`` has what agents may look at and change."""
        self.consumer = consumer

    def start(self) -> None:
        """Called when there is a connection to the broker, for the first time or after a reconnect."""

    def act(self) -> None:
        """Called every ``interval`` seconds: do what the agent is for."""

    def stop(self) -> None:
        """Called when the connection is lost or about to be closed: close what ``start`` and ``act`` have opened."""

    def info(self) -> Mapping[str, Any]:
        """What remote control shows of this agent, ready for JSON. Any thread may call it; it must not wait."""
        return {}


class ActorThread:
    """Runs one agent from ``start`` to ``stop``, again and again."""

    def __init__(self, name: str, actor: Actor) -> None:
        self.actor = actor
        self._name = name
        self._thread = LoopThread(f"agent {name}", self._serve)

    def start(self) -> None:
        """Begin. Harmless twice. If the agent still hangs from before the last ``stop``, its thread is used again."""
        self._thread.start()

    def stop(self) -> None:
        """Stop, and wait for up to STOP_TIMEOUT. Harmless before ``start``, and twice."""
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("Agent %s has not ended after %g s; going on without it", self._name, STOP_TIMEOUT)

    def _serve(self) -> None:
        """Run the agent from its ``start`` to its ``stop``."""
        started, delay = False, 0.0
        while not self._thread.pause(delay):
            try:
                if not started:
                    self.actor.start()
                    started = True
                self.actor.act()
                delay = self.actor.interval
            except BrokerError as exc:  # its text is enough, no traceback is needed
                delay = self._longer(delay)
                logger.warning("Agent %s waits %g s for the next try: %s", self._name, delay, exc)
            except BaseException:  # also SystemExit; the next try may succeed
                delay = self._longer(delay)
                logger.exception("Agent %s failed; the next try is in %g s", self._name, delay)
        try:
            self.actor.stop()
        except BaseException:  # as above
            logger.exception("Agent %s failed to stop", self._name)

    def _longer(self, delay: float) -> float:
        return min(max(delay, self.actor.interval) * 2, LONGEST_DELAY)


class Agent(ConsumerStep["Consumer"]):
    """Runs the agents that ``[agent] class`` names: ``consumer.agents``."""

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
    """The class for ``name``, an entry of ``[agent] class``. Raises SettingsError."""
    return load_class("[agent] class", SHIPPED.get(name, name), Actor)
