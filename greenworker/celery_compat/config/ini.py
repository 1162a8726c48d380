"""Converts a Celery project's settings to an INI file, with remarks on whatever the file cannot express.

Invariants:

* A worker runs the project the same way with the file as without it. Anything that the file cannot express exactly
  stays in the project's code.
* The file contains everything that a native App with the same tasks can use.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from types import MappingProxyType
from typing import Any

from celery.app.routes import prepare
from kombu.entity import Exchange

from greenworker.app.send.routes import configured_route
from greenworker.broker.connection import KOMBU_PREFIX
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.config import conf
from greenworker.celery_compat.config.report import customized_names, likely_typos, without_effect
from greenworker.celery_compat.config.servers import LAYOUT, TLS_FILES
from greenworker.celery_compat.config.settings import READ_BY_CELERY, TARGETS, from_project
from greenworker.celery_compat.custom_schedulers import has_own_scheduler
from greenworker.celery_compat.periodic_tasks import as_section
from greenworker.settings import table
from greenworker.settings.model import Settings
from greenworker.settings.named import LimitSettings, QueueSettings, RouteSettings
from greenworker.settings.printing import sections

Remark = Callable[[str, str], None]  # called with a Celery setting's name and a remark about it

# The keys of ``broker_use_ssl`` and ``broker_transport_options`` that [broker] can express.
TLS = frozenset({*TLS_FILES, "cert_reqs"})
TRANSPORT = frozenset({*LAYOUT, "queue_order_strategy", "visibility_timeout"})
SENTINELS = frozenset({"master_name", "sentinel_kwargs"})  # these become part of the URL


def for_ini(app: CeleryClient) -> tuple[Settings, Sequence[tuple[str, str]]]:
    """Return the effective settings, including all project settings that INI can express, and remarks on the rest.

    The settings that belong in the file are those with a non-default origin (``Settings.origin``).
    """
    remarks: list[tuple[str, str]] = []

    def remark(name: str, text: str) -> None:
        remarks.append((name, text))

    settings = _portable_settings(app, remark)
    for kind, name, found in (
        ("queue", "task_queues", _queues(app, remark)),
        ("route", "task_routes", _routes(app.celery, remark).items()),
        ("limit", "task_annotations", _limits(app.celery, remark)),
        ("beat", "beat_schedule", _periodic(app, remark)),
    ):
        settings = _with_sections(settings, kind, name, dict(found))
    settings = _without_unwritable(settings, remark)
    remarked = {name for name, _ in remarks}
    remarks += [
        (name, _default_remark(name, settings, app.celery))
        for name in customized_names(app.celery)
        if name not in remarked
    ]
    remarks += [
        (name, f"unknown to Celery; did you mean {suggestion}?") for name, suggestion in likely_typos(app.celery)
    ]
    return settings, sorted((name, text) for name, text in remarks if text)


def _default_remark(name: str, settings: Settings, celery: Any) -> str:
    """Return the remark for a project setting that has none yet, or "" if its value is in the file."""
    if name == "broker_transport_options":
        others = sorted({*celery.conf.broker_transport_options} - TRANSPORT - SENTINELS)
        return f"{', '.join(others)}: only read by Celery's own transport" if others else ""
    if reason := without_effect(name):
        return f"no effect: {reason}"
    if name in TARGETS:
        section, key = TARGETS[name]
        is_written = not settings.origin(section, key).is_default or name == "broker_use_ssl"
        return "" if is_written else f"[{section}] {key} cannot express this value, so it stays in the project"
    if any(origin == from_project(name) for origin in settings.origins.values()):
        return ""
    instead = next(text for pattern, text in READ_BY_CELERY.items() if fnmatchcase(name, pattern))
    return f"only read by Celery's own code. In a native greenworker App: {instead}"


# --- sections that occur once, such as [worker] and [broker]


def _portable_settings(app: CeleryClient, remark: Remark) -> Settings:
    """Return the effective settings without process-specific values, with an origin for every non-default value."""
    settings, celery = app.settings, app.celery
    urls = tuple(url.removeprefix(KOMBU_PREFIX) for url in settings.broker.url)
    settings = replace(settings, broker=replace(settings.broker, url=urls))
    names = settings.worker.queues
    if celery.conf.worker_direct:
        names = tuple(name for name in names if not name.endswith(".dq"))
        remark("worker_direct", "each node's direct queue is added to [worker] queues, but only for a Celery app")
    aliases = {queue.name: queue.alias for queue in celery.amqp.queues.values() if queue.alias}
    for alias in aliases.values():  # a broadcast queue has a different name in each process
        remark("task_queues", f"{alias} is a broadcast queue, which native greenworker apps do not support")
    names = tuple(aliases.get(name, name) for name in names)
    settings = replace(settings, worker=replace(settings.worker, queues=names))
    origins = dict(settings.origins)
    for key in (*TLS_FILES.values(), "tls_verify", *LAYOUT):
        row = table.ROW_BY_NAME["broker", key]
        if settings.origin("broker", key).is_default and row.value_in(settings.broker) != row.default:
            origins["broker", key] = from_project(
                "broker_use_ssl" if key.startswith("tls_") else "broker_transport_options"
            )
    if settings.worker.queue_order != "shared" and settings.origin("worker", "queue_order").is_default:
        origins["worker", "queue_order"] = from_project("broker_transport_options")
    if not settings.origin("broker", "url").is_set_by_operator:
        for name, reason in _inexpressible_broker_settings(celery):
            remark(name, f"{reason}, so the broker stays configured in the project")
            origins = {setting: origin for setting, origin in origins.items() if setting[0] != "broker"}
    return replace(settings, origins=MappingProxyType(origins))


def _inexpressible_broker_settings(celery: Any) -> Iterator[tuple[str, str]]:
    """Yield (setting, reason) for each broker setting of the project that [broker] cannot express."""
    project = conf.explicit_settings(celery)
    if celery.conf.broker_read_url != celery.conf.broker_write_url:
        yield "broker_write_url", "there is one [broker] url for reading and writing"
    if callable(project.get("broker_password")):
        yield "broker_password", "it is a function that is called for each connection"
    if project.get("broker_login_method"):
        yield "broker_login_method", "[broker] has no login method"
    tls = celery.conf.broker_use_ssl
    others = {name.removeprefix("ssl_") for name in tls} - TLS if isinstance(tls, Mapping) else ()
    if others:
        yield "broker_use_ssl", f"[broker] has no {', '.join(sorted(others))}"


def _without_unwritable(settings: Settings, remark: Remark) -> Settings:
    """Drop the origins of values that only Celery's code can use, such as most result backends."""
    origins = dict(settings.origins)
    for name, section, values in sections(settings):
        for row in section.rows:
            origin = settings.origin(name, row.key)
            if origin.kind == "project" and not row.is_representable(row.value_in(values)):
                del origins[name, row.key]
                source = origin.where.partition(" ")[0]
                remark(source, f"[{name}] {row.key} cannot express this value, so it stays in the project")
    return replace(settings, origins=MappingProxyType(origins))


# --- named sections, which can occur several times


def _with_sections(settings: Settings, kind: str, source: str, found: Mapping[str, Any]) -> Settings:
    """Return ``settings`` with the ``[kind NAME]`` sections in ``found`` added. Existing sections take precedence."""
    section = next(each for each in table.NAMED_SECTIONS if each.name == kind)
    own = getattr(settings, section.plural)
    new = {name: values for name, values in found.items() if name not in own}
    origins = {
        (f"{kind} {name}", row.key): from_project(source)
        for name, values in new.items()
        for row in section.rows
        if row.value_in(values) != row.default
    }
    changes: dict[str, Any] = {section.plural: MappingProxyType({**own, **new})}
    return replace(settings, **changes, origins=MappingProxyType({**settings.origins, **origins}))


def _can_be_header(name: str) -> bool:
    return len(name) <= 200 and re.fullmatch(r"[^\[\]\s]+( [^\[\]\s]+)*", name) is not None


def _queues(app: CeleryClient, remark: Remark) -> Iterator[tuple[str, QueueSettings]]:
    default = app.celery.amqp.default_exchange.name
    for queue in {queue.name: queue for queue in app.celery.amqp.queues.values() if not queue.alias}.values():
        spec, exchange = app.queue_spec(queue.name), queue.exchange
        arguments = {
            key: value for key, value in spec.arguments.items() if key not in {"x-queue-type", "x-max-priority"}
        }
        section = QueueSettings(
            type=spec.type,
            durable=spec.durable,
            max_priority=spec.max_priority,
            arguments=arguments,
            declare=spec.declare,
        )
        if queue.bindings or (exchange is not None and exchange != Exchange(exchange.name, exchange.type)):  # type: ignore[no-untyped-call]
            remark("task_queues", f"the exchange of queue {queue.name} has options that [queue NAME] cannot express")
        elif exchange is not None and (exchange.type != "direct" or exchange.name not in {"", queue.name, default}):
            section = replace(
                section, exchange=exchange.name, exchange_type=exchange.type, routing_key=queue.routing_key or ""
            )
        if _can_be_header(queue.name):
            yield queue.name, section


def _routes(celery: Any, remark: Remark) -> Mapping[str, RouteSettings]:
    """Convert ``task_routes``, up to the first route that [route PATTERN] cannot express, such as a function."""
    given = celery.conf.task_routes or ()
    found: dict[str, RouteSettings] = {}
    maps = []
    for routes in given if isinstance(given, (list, tuple)) else [given]:
        if not isinstance(routes, (Mapping, list, tuple)):
            text = (
                f"{_display_name(routes)} routes each call dynamically, so it and all later routes stay in the project"
            )
            remark("task_routes", f"{text}. In a native greenworker App: App(router=function)")
            break
        pairs = list(routes.items() if isinstance(routes, Mapping) else routes)
        by_exchange = [str(pattern) for pattern, target in pairs if _names_only_exchange(target)]
        if by_exchange:  # otherwise a broader pattern with a queue would also match these tasks
            text = f"{', '.join(by_exchange)}: [route PATTERN] cannot name an exchange"
            remark("task_routes", f"{text}, so these and all later routes stay in the project")
            break
        maps.append(routes)
        for pattern, target in pairs:
            if isinstance(pattern, re.Pattern) or not _can_be_header(pattern):
                shown = getattr(pattern, "pattern", pattern)
                remark(
                    "task_routes",
                    f"{shown}: not a valid [route PATTERN]; each task that currently matches gets its own section",
                )
                continue
            others = sorted({*target} - {"queue", "priority"}) if isinstance(target, Mapping) else ()
            if others:
                remark("task_routes", f"{pattern}: {', '.join(others)} can only be set in the project")
            section = _route(target if isinstance(target, Mapping) else {"queue": target})
            if section != RouteSettings():
                found.setdefault(pattern, section)
    for name, task in celery.tasks.items():
        if not name.startswith("celery."):
            routed: Mapping[str, Any] = next(filter(None, (route(name) for route in prepare(maps))), {})
            found |= _route_correction(found, name, routed, task._get_exec_options())
    return found


def _names_only_exchange(target: Any) -> bool:
    return (
        isinstance(target, Mapping) and not target.get("queue") and not {"exchange", "routing_key"}.isdisjoint(target)
    )


def _route_correction(
    found: Mapping[str, RouteSettings], name: str, routed: Mapping[str, Any], own: Mapping[str, Any]
) -> Mapping[str, RouteSettings]:
    """Return a section for just this task if the ``found`` sections would route it differently than the project does.

    In Celery, a task's ``own`` options override the routes, and the first matching pattern wins.
    """
    wanted = _route({**routed, **{key: value for key, value in own.items() if value is not None}})
    routed_options = configured_route(found, name)
    matches = all(routed_options.get(key, own.get(key)) == getattr(wanted, key) for key in ("queue", "priority"))
    return {} if matches else {name: wanted}


def _route(options: Mapping[str, Any]) -> RouteSettings:
    queue = options.get("queue")
    return RouteSettings(getattr(queue, "name", queue), options.get("priority"))


def _limits(celery: Any, remark: Remark) -> Iterator[tuple[str, LimitSettings]]:
    given = celery.conf.task_annotations or {}
    if not isinstance(given, Mapping):
        given = {"*": given}
    for name, options in given.items():
        others = sorted({*options} - {"rate_limit"}) if isinstance(options, Mapping) else [_display_name(options)]
        if others:
            remark("task_annotations", f"{name}: {', '.join(others)} can only be set in the project")
        if isinstance(options, Mapping) and "rate_limit" in options and _can_be_header(name):
            rate = str(options["rate_limit"] or 0)
            yield name, LimitSettings(rate_limit=rate if "/" in rate else f"{rate}/s")


def _periodic(app: CeleryClient, remark: Remark) -> Iterator[tuple[str, Any]]:
    if has_own_scheduler(app):
        remark("beat_scheduler", "it sends the periodic tasks, so they stay in the project")
        return
    for task in app.periodic_tasks:
        if task.call.task.startswith("celery."):  # Celery's result backend cleanup
            continue
        section = as_section(task, app.settings.beat.timezone)
        if section is not None and _can_be_header(task.name):
            yield task.name, section
        else:
            remark(
                "beat_schedule",
                f"{task.name} ({task.schedule.words}): [beat NAME] cannot express it, so it stays in the project",
            )


def _display_name(value: Any) -> str:
    return value if isinstance(value, str) else str(getattr(value, "__qualname__", type(value).__name__))
