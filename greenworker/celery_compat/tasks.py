"""Adapts a Celery project's tasks to the worker: registry entries, interruptible bodies, and custom strategies."""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Mapping
from typing import Any

from celery.app.task import Task as BaseTask
from celery.app.trace import task_has_custom
from celery.worker.request import Request as BaseRequest
from kombu.utils.imports import symbol_by_name

from greenworker.app.context import CURRENT
from greenworker.app.limits import own_options, read_limits
from greenworker.app.services import limit_store, no_limit_store
from greenworker.broker.limits.notation import parse_rates
from greenworker.celery_compat.batches import StrategyPool, prepare_batches
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.fast_path import HOOKS
from greenworker.celery_compat.requests import CeleryRequest, CeleryTask, headers_of
from greenworker.celery_compat.worker_facades import ConsumerFacade, Facade
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.handlers import ReceivedMessage
from greenworker.consumer.strategy import DefaultStrategy
from greenworker.errors import AppError, StopTask
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.interruption import OvertimeError, TimedCalls, discard_pending_throws, roll_back_stopped
from greenworker.execution.middleware.hooks import before_start_timed_out
from greenworker.green.rollback import DeadlockError
from greenworker.settings.named import ISOLATIONS
from greenworker.worker.timer import UserCall

logger = logging.getLogger(__name__)

# Request methods that Celery's worker calls but greenworker does not, so overriding them would have no effect.
NEVER_CALLED = ("execute_using_pool", "execute", "revoked", "maybe_expire", "terminate", "cancel")


def wrap_task(app: CeleryClient, name: str, celery: Any) -> CeleryTask:
    """Return a registry task that wraps the Celery task ``celery`` and copies its options.

    ``name`` is its key in Celery's registry; a task can have several. Raise AppError if the task overrides something
    that this worker never calls, or has an invalid rate.
    """
    task = CeleryTask()
    task.define(app, name, {"typing": False}, _placeholder_body)
    task.celery = celery
    task.request_class = _request_class(name, celery)
    limits = {"time_limit": celery.time_limit, "soft_time_limit": celery.soft_time_limit}
    _drop_conflicting_limits(app, celery, limits)
    task.given = {
        **{name: limit for name, limit in limits.items() if limit is not None},  # otherwise the global limits apply
        "acks_late": bool(celery.acks_late),
        "ignore_result": bool(celery.ignore_result),
        "track_started": False,  # Celery's tracer stores the STARTED state
        "max_retries": celery.max_retries,
        "default_retry_delay": celery.default_retry_delay,
        "serializer": celery.serializer,
    }
    if isinstance(isolation := getattr(celery, "isolation", None), str):  # Celery keeps unknown options as attributes
        if isolation in ISOLATIONS:
            task.isolation = isolation
        else:  # it may be the project's own attribute
            logger.warning("Task %s: ignoring isolation = %r; expected %s", name, isolation, ", ".join(ISOLATIONS))
    try:
        parse_rates(celery.rate_limit)
    except ValueError as exc:
        raise AppError(
            f"task {name}, rate_limit: {exc}. Correct it in the task, task_annotations or task_default_rate_limit"
        ) from None
    task.rate_limit = celery.rate_limit
    _copy_limits(task)
    task.priority = celery.priority
    task.send_events = bool(celery.send_events)
    task.throws = tuple(celery.throws or ())
    task.Request = CeleryRequest
    if celery.Strategy != BaseTask.Strategy:
        task.Strategy = project_strategy
    task.__doc__ = celery.__doc__
    return task


def _drop_conflicting_limits(app: CeleryClient, celery: Any, limits: Mapping[str, Any]) -> None:
    """Take the operator's time limits off a Celery task if its soft limit exceeds its hard one. They still apply.

    Celery refuses to send such a task. Its own worker does not notice, because it keeps its flags out of the tasks.
    """
    soft, hard = limits["soft_time_limit"], limits["time_limit"]
    if not (soft and hard and soft > hard):
        return
    for name, limit in limits.items():
        if app.settings.origin("task", name).is_set_by_operator and limit == getattr(app.settings.task, name):
            setattr(celery, name, None)


def _copy_limits(task: CeleryTask) -> None:
    """Adopt the limits among the Celery task's attributes. One that cannot work may be the project's own attribute."""
    for name in ("max_running", "running_scope", "rate_scope", "fair", "debounce", "debounce_max_wait"):
        value = getattr(task.celery, name, None)
        if value is None:
            continue
        options = own_options(task) | {"rate_limit": None, name: value}
        try:
            read_limits(f"task {task.name}", options, task.declared_function)
        except ValueError as exc:
            logger.warning("Ignoring an option of %s", exc)
            continue
        if name in {"max_running", "fair", "debounce"} and limit_store(task.app.settings) is None:
            logger.warning("Ignoring %s of task %s: %s", name, task.name, no_limit_store(task.app.settings))
            continue
        setattr(task, name, value)


def _placeholder_body() -> None:
    """The placeholder body of a CeleryTask. It is never called: the tracer calls the project's task."""


def _request_class(name: str, celery: Any) -> Any:
    """Return the task's Celery Request class. Raise AppError if it overrides methods that are never called here."""
    found = symbol_by_name(celery.Request)  # type: ignore[no-untyped-call]
    changed = [each for each in NEVER_CALLED if getattr(found, each) is not getattr(BaseRequest, each)]
    if changed:
        raise AppError(
            f"task {name}: its Request class {found.__module__}.{found.__qualname__} overrides {', '.join(changed)}, "
            f"which greenworker never calls. Override on_accepted, on_success, on_failure or on_timeout instead, or "
            f"leave this task's queue to Celery's worker"
        )
    return found


def make_interruptible(task: Any, timed: Callable[[float | None], TimedCalls], coroutines: CoroutineRunner) -> None:
    """Allow the worker to raise exceptions inside the task's body and hooks, but nowhere else.

    The surrounding Celery tracer stores results and sends messages, which must not be interrupted. ``timed`` enforces
    a hook's timeout. ``coroutines`` runs the coroutine of an ``async def`` task, which Celery's tracer would
    otherwise treat as the result.
    """
    task.run = _interruptible(task, task.run, timed, coroutines if inspect.iscoroutinefunction(task.run) else None)
    for name in HOOKS:
        if task_has_custom(task, name):
            setattr(task, name, _with_timeout(name, getattr(task, name), timed))


def _interruptible(
    task: Any, body: Callable[..., Any], timed: Callable[[float], TimedCalls], coroutines: CoroutineRunner | None
) -> Callable[..., Any]:
    """Wrap ``body`` so that a time limit, a revoke or a shutdown can raise exceptions in it."""

    @functools.wraps(body)
    def interruptible(*args: Any, **kwargs: Any) -> Any:
        request = CURRENT.get()
        # A direct call, perhaps from another task
        if not isinstance(request, CeleryRequest) or not request.is_about_to_run(task):
            return body(*args, **kwargs)
        has_returned = False
        try:
            try:
                request.begin_body()
                value = body(*args, **kwargs) if coroutines is None else coroutines.run(body(*args, **kwargs))
                has_returned = True
                return value
            finally:
                request.end_body(has_returned)
        except BaseException as exc:
            assert request.run is not None
            is_stopped = isinstance(exc, StopTask | SystemExit) or request.is_uncaught_limit(exc)
            if is_stopped or isinstance(request.run.interrupted, DeadlockError):
                roll_back_stopped(request.run, timed)  # now, because a receiver of task_postrun may commit
            raise

    return interruptible


def _with_timeout(
    name: str, hook: Callable[..., Any], timed: Callable[[float | None], TimedCalls]
) -> Callable[..., Any]:
    """Wrap ``hook`` so that it is interrupted after the task's hard time limit, or when a shutdown stops waiting."""

    @functools.wraps(hook)
    def limited(*args: Any, **kwargs: Any) -> Any:
        request = CURRENT.get()
        if not isinstance(request, CeleryRequest) or (run := request.run) is None or run.interruptible:
            return hook(*args, **kwargs)  # called by the project's own code
        discard_pending_throws()  # a time limit may have fired just as the body returned
        # What Celery's Request calls after the run, such as on_failure after a hard limit, has no limit in Celery.
        timeout = None if request.trace.reported else request.time_limit
        try:
            return timed(timeout).call(lambda: hook(*args, **kwargs), run)
        except OvertimeError as exc:
            logger.error("Task %s: its hook %s was interrupted: %s", request, name, exc)
            if name == "before_start":  # Celery's tracer then fails the task without running it
                raise before_start_timed_out(exc).with_traceback(exc.__traceback__) from None
        except StopTask:
            logger.warning("Task %s: its hook %s was interrupted: the worker is shutting down", request, name)

    return limited


# --- custom strategies
# A task's ``Strategy`` decides what happens to each message. A custom one almost always wraps Celery's default, which
# logs and announces the message, builds a Request and passes it to the consumer. Here it gets a consumer facade that
# feeds the request into greenworker's normal path, which handles ETAs, rate limits and revokes itself.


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

    def __init__(self, facade: ConsumerFacade, dispatch: Callable[[Any], None], pool: StrategyPool) -> None:
        self._facade = facade
        self.on_task_request = self.apply_eta_task = dispatch
        self.timer = self.qos = self
        self.pool = pool

    def __getattr__(self, name: str) -> Any:
        return getattr(self._facade, name)

    def call_at(self, eta: float, call: Callable[..., Any], args: Any = (), **options: Any) -> None:
        """Stand in for the timer: pass an ETA message on immediately, because greenworker has its own timer."""
        call(*args)

    def call_repeatedly(self, secs: float, fun: Callable[..., Any], args: Any = (), **options: Any) -> UserCall:
        """Stand in for the timer: call ``fun`` in the loop, so that it never overlaps with the strategy's handler."""
        return self._facade.timer.call_repeatedly(secs, self._facade.call_soon, (fun, *args))

    def increment_eventually(self, n: int = 1) -> None:
        """Stand in for the QoS: do nothing, because greenworker manages the prefetch itself."""


def project_strategy(task: Any, app: Any, consumer: Consumer) -> Callable[..., None]:
    """Return the handler of the project's strategy for ``task``, a CeleryTask (see consumer/handlers)."""
    celery = task.celery
    strategy = PrebuiltRequestStrategy(task, consumer.parts.services)
    pool = StrategyPool(task.name, consumer)
    facade = StrategyConsumerFacade(task.app.consumer_for_steps(consumer), strategy.dispatch, pool)
    handler = celery.start_strategy(celery.app, facade)
    prepared = False

    def handle(message: ReceivedMessage, *args: Any) -> None:
        nonlocal prepared
        if not prepared:  # not earlier: every worker knows the task, but it may never receive it
            prepared = True
            prepare_batches(celery, consumer)
        handler(ProjectMessage(message), *args)

    return handle
