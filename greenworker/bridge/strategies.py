"""Runs the custom ``Strategy`` of a Celery task, which decides what happens to each message.

Such a strategy almost always wraps Celery's default one, which logs and announces the message, builds a Request and
passes it to the consumer. Here it gets a consumer facade that feeds the request into greenworker's normal path, which
handles ETAs, rate limits and revokes itself.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from greenworker.bridge.requests import CeleryRequest, headers_of
from greenworker.bridge.senders import ConsumerFacade, Facade
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.handlers import ReceivedMessage
from greenworker.consumer.strategy import DefaultStrategy


class ProjectMessage(ReceivedMessage):
    """A message whose headers are always in protocol 2 format, as Celery's strategies expect."""

    def __init__(self, received: ReceivedMessage) -> None:
        super().__init__(received.task_message, received.delivery)

    @property
    def headers(self) -> dict[str, Any]:
        return dict(headers_of(self.task_message, self.delivery.envelope))


class PrebuiltRequestStrategy(DefaultStrategy):
    """The default strategy, using a Request that Celery's strategy has already built."""

    def dispatch(self, celery: Any) -> None:
        """Dispatch the Celery Request ``celery``, whose message is a ProjectMessage."""

        def make_request(*args: Any) -> CeleryRequest:
            request = CeleryRequest(*args)
            request.use(celery)
            return request

        self._request_class = make_request  # type: ignore[assignment]  # safe: the loop handles one message at a time
        self(celery.message.task_message, celery.message.delivery)


class StrategyConsumerFacade(Facade):
    """The consumer interface that Celery's default strategy uses. Other attributes are delegated to ``facade``."""

    disable_rate_limits = True
    event_dispatcher = None  # greenworker sends the task-received event
    connection_errors = ()
    task_buckets: dict[str, None] = {}  # noqa: RUF012 - never written
    _limit_task = _limit_post_eta = None

    def __init__(self, facade: ConsumerFacade, dispatch: Callable[[Any], None]) -> None:
        self._facade = facade
        self.on_task_request = self.apply_eta_task = dispatch
        self.timer = self.qos = self.pool = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._facade, name)

    def call_at(self, eta: float, call: Callable[..., Any], args: Any = (), **options: Any) -> None:
        """Stand in for the timer: pass an ETA message on immediately, because greenworker has its own timer."""
        call(*args)

    def increment_eventually(self, n: int = 1) -> None:
        """Stand in for the QoS: do nothing, because greenworker manages the prefetch itself."""

    def apply_async(self, *args: Any, **options: Any) -> None:
        """Stand in for the pool. Never called."""


def project_strategy(task: Any, app: Any, consumer: Consumer) -> Callable[..., None]:
    """Return the handler of the project's strategy for ``task``, a CeleryTask (see consumer/handlers)."""
    celery = task.celery
    strategy = PrebuiltRequestStrategy(task, consumer.parts.services)
    facade = StrategyConsumerFacade(task.app.consumer_for_steps(consumer), strategy.dispatch)
    handler = celery.start_strategy(celery.app, facade)

    def handle(message: ReceivedMessage, *args: Any) -> None:
        handler(ProjectMessage(message), *args)

    return handle
