"""A Celery project's queues and routes, declared and resolved exactly as in the project's own clients.

To stay consistent with those clients, this uses Celery's code where possible: ``app.amqp.queues`` for the queues and
``app.amqp.router`` for the routes.
"""

from __future__ import annotations

import copy
import socket
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from celery.app.routes import MapRoute
from celery.exceptions import QueueNotFound
from celery.utils.nodenames import worker_direct
from kombu.entity import Exchange
from kombu.transport.base import to_rabbitmq_queue_arguments

from greenworker.app.options import SendOptions
from greenworker.app.send.routes import DESTINATION_KEYS, configured_route
from greenworker.base.node_names import node_name
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import native_driver_class
from greenworker.errors import AppError, SettingsError
from greenworker.settings.model import Settings
from greenworker.settings.named import RouteSettings

_DECLARATION = ("type", "durable", "exchange", "max_priority", "arguments")  # keys of [queue NAME]


def with_queues(settings: Settings, celery: Any) -> Settings:
    """Return ``settings`` with the queues to consume: those given by -Q, or else the project's.

    Applies -Q, -X and ``worker_direct`` as Celery's worker does, so that ``celery.amqp.queues`` agrees. Raise
    SettingsError for a queue that the project neither defines nor may create.
    """
    worker, queues = settings.worker, celery.amqp.queues
    if not settings.origin("worker", "queues").is_default:
        try:
            queues.select(list(worker.queues))
        except KeyError as exc:
            raise SettingsError([_unknown_queue_problem(exc.args[0])]) from None
    queues.deselect(list(worker.exclude_queues))
    if celery.conf.worker_direct:
        queues.select_add(worker_direct(node_name(worker.name, socket.gethostname())))
    # Do not use the keys: in Celery 5.6 they may be aliases, for example of a broadcast queue.
    names = tuple(queue.name for queue in queues.consume_from.values())
    return replace(settings, worker=replace(worker, queues=names))


def with_direct_queues(settings: Settings, celery: Any, nodes: Iterable[str], dropped: Iterable[str] = ()) -> Settings:
    """Return ``settings`` with the ``worker_direct`` queues of ``nodes``, and without those of ``dropped``."""
    if not celery.conf.worker_direct:
        return settings
    dropped_queues = [worker_direct(node).name for node in dropped]
    celery.amqp.queues.deselect(dropped_queues)
    names = [name for name in settings.worker.queues if name not in dropped_queues]
    for node in nodes:
        queue = worker_direct(node)
        celery.amqp.queues.select_add(queue)
        names.append(queue.name)
    return replace(settings, worker=replace(settings.worker, queues=tuple(dict.fromkeys(names))))


def project_queues(celery: Any) -> Iterator[object]:
    """Yield the names of the queues in the project's settings and tasks, except temporary ones."""
    yield from (queue.name for queue in list(celery.amqp.queues.values()) if not queue.auto_delete)
    options = [entry.get("options") for entry in (celery.conf.beat_schedule or {}).values()]
    for router in celery.amqp.routes:
        if isinstance(router, MapRoute):
            options += [*router.map.values(), *router.patterns.values()]
    queues = [each.get("queue") if isinstance(each, Mapping) else each for each in options]
    for queue in (*queues, *(getattr(task, "queue", None) for task in celery.tasks.values())):
        yield getattr(queue, "name", queue)


def default_queues(celery: Any) -> list[str]:
    """Return what a worker without -Q consumes: ``task_queues``, or else the default queue if a task goes there."""
    if celery.conf.task_queues:
        queues = celery.amqp.Queues(celery.conf.task_queues)  # amqp.queues also has those of -Q and of routes
        return [queue.alias or queue.name for queue in queues.values()]
    default = default_queue_if_used(celery)
    return [] if default is None else [default]


def default_queue_if_used(celery: Any) -> str | None:
    """Return the default queue if a task is known to go there."""
    if not all(isinstance(router, MapRoute) for router in celery.amqp.routes):
        return None  # a router function needs the arguments of a call
    default: str = celery.conf.task_default_queue
    for name, task in celery.tasks.items():
        routed: Mapping[str, Any] = next(filter(None, (router(name) for router in celery.amqp.routes)), {})
        queue = getattr(task, "queue", None) or routed.get("queue") or default
        if getattr(queue, "name", queue) == default and not name.startswith("celery."):
            return default
    return None


def queue_spec(celery: Any, settings: Settings, name: str) -> QueueSpec:
    """Return the project's definition of a queue, with the overrides from ``[queue NAME]``.

    Raise SettingsError for a queue that the project neither defines nor may create.
    """
    try:
        queue = celery.amqp.queues[name]
    except KeyError:
        raise SettingsError([_unknown_queue_problem(name)]) from None
    section = settings.queues.get(name)
    if section is not None:
        queue = _with_overrides(celery, settings, queue)
    arguments = to_rabbitmq_queue_arguments(
        queue.queue_arguments or {},
        expires=queue.expires,
        message_ttl=queue.message_ttl,
        max_length=queue.max_length,
        max_length_bytes=queue.max_length_bytes,
        max_priority=queue.max_priority,
    )
    # Celery clients publish directly to the queue name unless its exchange is not a direct one.
    by_exchange = queue.exchange is not None and queue.exchange.type != "direct"
    return QueueSpec(
        queue.name,
        type=arguments.get("x-queue-type", "classic"),
        durable=bool(queue.durable),
        exchange=queue.exchange.name if by_exchange else "",
        exchange_type=queue.exchange.type if by_exchange else "direct",
        routing_key=queue.routing_key if by_exchange else "",
        max_priority=arguments.get("x-max-priority"),
        weight=1 if section is None else section.weight,
        arguments=arguments,
        dead_letter=section is None or section.dead_letter,
        declare=not queue.no_declare and (section is None or section.declare),
        entity=queue,
        broker_dead_letters=_broker_dead_letters(celery, settings, queue.name, arguments),
    )


def _broker_dead_letters(celery: Any, settings: Settings, name: str, arguments: Mapping[str, Any]) -> bool:
    """Return whether dead-lettering is left to the broker (see QueueSpec)."""
    if native_driver_class(settings.broker.url[0]).has_dead_letter_exchanges:
        return "x-dead-letter-exchange" in arguments
    # On SQS a project can predefine all its queues. No other queue can then be used or created for dead letters.
    options = celery.conf.broker_transport_options or {}
    predefined = options.get("predefined_queues") or {}
    prefix = options.get("queue_name_prefix", "")
    return bool(predefined) and f"{prefix}{name}.dead".replace(".", "-") not in predefined


def _with_overrides(celery: Any, settings: Settings, queue: Any) -> Any:
    """Return ``queue`` with its section's overrides, and register it so that Celery's code declares it the same way."""
    name, section = f"queue {queue.name}", settings.queues[queue.name]
    given = {key for key in _DECLARATION if not settings.origin(name, key).is_default}
    if not given:
        return queue
    queue = copy.copy(queue)
    arguments = {**(queue.queue_arguments or {}), **section.arguments}
    if "type" in given:
        arguments["x-queue-type"] = section.type
    if "max_priority" in given:
        queue.max_priority = section.max_priority
        arguments.pop("x-max-priority", None)
    if "durable" in given:
        queue.durable = section.durable
    if "exchange" in given:
        queue.exchange = Exchange(section.exchange, section.exchange_type)  # type: ignore[no-untyped-call]
        queue.routing_key = section.routing_key or queue.name
    queue.queue_arguments = arguments
    celery.amqp.queues[queue.name] = queue
    return queue


def _unknown_queue_problem(name: str) -> str:
    return (
        f"queue {name} is not in task_queues of the Celery project, and task_create_missing_queues is off: add the "
        "queue there, or remove it from [worker] queues (-Q)"
    )


def route(  # noqa: PLR0917 - the arguments of App.prepare plus the routing configuration
    celery: Any,
    name: str,
    args: Any,
    kwargs: Any,
    options: Mapping[str, Any],
    sections: Mapping[str, RouteSettings],
) -> Mapping[str, Any]:
    """Return a call's ``options`` with the queue (or exchange and routing key) that Celery's client would choose.

    In order of precedence: ``options``, the [route PATTERN] ``sections``, the task's own options, ``task_routes``, the
    default queue. Raise AppError if the queue is unknown and may not be created.
    """
    task = celery.tasks.get(name)
    requested = {**configured_route(sections, name), **options}
    given = {key: value for key, value in requested.items() if value is not None}
    own = {} if task is None else task._get_exec_options()
    try:
        routed = celery.amqp.router.route({**own, **given}, name, args or (), kwargs or {}, task)
    except QueueNotFound as exc:
        raise AppError(f"task {name} cannot be sent: {exc}") from exc
    # Keep only the options that greenworker supports, which excludes delivery_mode, for example.
    supported = {key: value for key, value in routed.items() if key in SendOptions.__annotations__}
    others = {key: value for key, value in {**supported, **options}.items() if key not in DESTINATION_KEYS}
    return {**others, **_target(celery, routed)}


def _target(celery: Any, routed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the destination that Celery's client would use (see celery.app.amqp.AMQP.send_task_message)."""
    queue, exchange, key = routed.get("queue"), routed.get("exchange"), routed.get("routing_key")
    exchange = getattr(exchange, "name", exchange)
    kind = routed.get("exchange_type") or (queue.exchange.type if queue is not None and queue.exchange else "direct")
    if queue is not None:
        celery.amqp.queues.setdefault(queue.name, queue)  # a route may name a queue that is not in task_queues
        if kind == "direct" and not (exchange and key):
            return {"queue": queue.name}
        if kind != "direct" and exchange in {None, queue.exchange.name}:
            return {"queue": queue.name, "routing_key": key}
    return {"exchange": exchange or celery.amqp.default_exchange.name, "routing_key": key}
