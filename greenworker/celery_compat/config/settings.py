"""Merges a Celery project's settings into greenworker's. INI files, the environment and the command line override them.

The tables classify every setting of Celery 5.6 to 5.7, and a test checks them against Celery itself. ``report`` uses
them to explain a project's settings. In a name, * is a wildcard.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterable
from dataclasses import replace
from importlib.util import find_spec
from types import MappingProxyType
from typing import Any

from celery.app.defaults import DEFAULTS
from celery.concurrency import ALIASES
from kombu.serialization import registry

from greenworker.base.records import record
from greenworker.base.resources import cpu_count
from greenworker.celery_compat.config import conf, servers
from greenworker.celery_compat.config.queues import with_queues
from greenworker.errors import SettingsError
from greenworker.settings.baseline import PATCHED_POOLS, PREFORK, asks_for_process
from greenworker.settings.celery_defaults import AUTO_SETTING, CELERY_DEFAULT, CELERY_DEFAULTS
from greenworker.settings.kinds import ValueKind
from greenworker.settings.model import Origin, Settings
from greenworker.settings.named import LimitSettings
from greenworker.settings.secrets import mask_url
from greenworker.settings.table import ROW_BY_NAME
from greenworker.settings.urls import broker_of
from greenworker.settings.worker import POOLS, PROCESS_POOLS


@record
class SettingMapping:
    """Maps a Celery setting to greenworker's ``[section] key``. The project's value applies if that key is not set.

    If the operator has set the key, its value is written back to Celery's configuration, which Celery's own code reads.
    """

    name: str
    section: str
    key: str
    read: Callable[[Any, ValueKind[Any]], Any] = conf.plain
    write: Callable[[Any], Any] = conf.same

    @property
    def label(self) -> str:
        """The greenworker setting as shown in messages."""
        return f"[{self.section}] {self.key}"


MAPPED = (
    SettingMapping("accept_content", "broker", "accept", conf.serializers, list),
    SettingMapping("broker_connection_timeout", "broker", "connect_timeout"),
    SettingMapping("broker_heartbeat", "broker", "heartbeat", conf.or_zero),
    SettingMapping("control_exchange", "cluster", "control_exchange"),
    SettingMapping("event_exchange", "events", "exchange"),
    SettingMapping("result_expires", "results", "expires", conf.or_none),
    SettingMapping("result_persistent", "results", "persistent"),
    SettingMapping("result_serializer", "results", "serializer", conf.serializer),
    SettingMapping("task_acks_late", "task", "acks_late"),
    SettingMapping("task_compression", "task", "compression", conf.compression, conf.to_compression),
    SettingMapping("task_default_queue", "task", "default_queue"),
    SettingMapping("task_ignore_result", "task", "ignore_result"),
    SettingMapping("task_send_sent_event", "events", "sent"),
    SettingMapping("task_serializer", "task", "serializer", conf.serializer),
    SettingMapping("task_soft_time_limit", "task", "soft_time_limit", conf.or_none),
    SettingMapping("task_time_limit", "task", "time_limit", conf.or_none),
    SettingMapping("task_track_started", "task", "track_started"),
    SettingMapping("timezone", "beat", "timezone", conf.zone),
    SettingMapping("worker_concurrency", "worker", "concurrency", conf.slots, int),
    SettingMapping("worker_disable_prefetch", "worker", "disable_prefetch"),
    SettingMapping("worker_enable_remote_control", "cluster", "control"),
    SettingMapping("worker_eta_task_limit", "worker", "deferred_limit"),
    SettingMapping("worker_log_color", "log", "color", conf.color, conf.to_color),
    SettingMapping("worker_max_memory_per_child", "worker", "max_memory_per_child", conf.whole),
    SettingMapping("worker_max_tasks_per_child", "worker", "max_tasks_per_child", conf.whole),
    SettingMapping("worker_prefetch_multiplier", "worker", "prefetch_multiplier", conf.or_none),
    SettingMapping("worker_send_task_events", "events", "tasks"),
    SettingMapping("worker_state_db", "worker", "statedb", conf.path),
)

# Settings that determine a greenworker setting, alone or in combination.
COMBINED = {
    **dict.fromkeys(("broker_url", "broker_read_url", "broker_host", "broker_port"), ("broker", "url")),
    **dict.fromkeys(("broker_user", "broker_password", "broker_vhost", "broker_transport"), ("broker", "url")),
    "broker_use_ssl": ("broker", "tls_verify"),  # and tls_ca, tls_cert and tls_key
    "broker_pool_limit": ("broker", "publish_connections"),  # which it can only lower
    "broker_transport_options": ("broker", "visibility_timeout"),  # other options go to kombu's transport
    "result_backend": ("results", "url"),
    "task_queues": ("worker", "queues"),
    "worker_direct": ("worker", "queues"),
    "worker_disable_rate_limits": ("limit *", "rate_limit"),
    "worker_pool": ("worker", "pool"),
}

# The greenworker setting for each Celery setting in MAPPED and COMBINED.
TARGETS: dict[str, tuple[str, str]] = {**COMBINED, **{each.name: (each.section, each.key) for each in MAPPED}}

_BACKEND = "results are stored in Redis or SQLite, or sent over rpc:// ([results] url)"
_BEAT = "the broker records what beat has sent"
_PER_QUEUE = "set it per queue in [queue NAME]"
_SETTLED = "a failed task is acknowledged; one that raises Reject is not"
_DIED = "with [task] acks_late, the messages of a crashed process are redelivered, up to [task] max_crashes times"
_LOG = "[log] format is text or json"

# Settings that Celery's own code still reads: its client (which tasks send with), its tracer and its result backends.
# Each maps to its equivalent in a native App. The worker also follows those for control and events.
READ_BY_CELERY = {
    **dict.fromkeys(("arangodb_*", "azureblockblob_*", "cache_*", "cassandra_*", "cosmosdbsql_*"), _BACKEND),
    **dict.fromkeys(("couchbase_*", "database_*", "elasticsearch_*", "gcs_*", "mongodb_*", "s3_*"), _BACKEND),
    "beat_cron_starting_deadline": "catch_up_limit in [beat NAME]",
    "beat_schedule": "[beat NAME], or app.schedule(...)",
    **dict.fromkeys(("beat_scheduler", "beat_max_loop_interval", "beat_schedule_filename", "beat_sync_every"), _BEAT),
    "broker_login_method": "the user and password are part of the URL",
    "broker_pool_acquire_timeout": "[broker] publish_timeout",
    "broker_write_url": "there is one broker for reading and writing",
    "control_queue_*": "revokes and pauses are stored on the broker, for workers that are down",
    "enable_utc": "times in messages are always UTC",
    "event_queue_prefix": "the queues for events are named celeryev.*",
    "event_serializer": "events are sent as JSON",
    "imports": "App(include=[...])",
    "include": "App(include=[...])",
    "redis_backend_use_ssl": "rediss:// in [results] url, with the certificates of [broker]",
    "redis_max_connections": "[results] connections",
    "redis_*": "connection options are part of [results] url",
    "result_chord_*": "the result store counts the parts of a chord, and keeps them for at least 7 days",
    "result_extended": "task names and arguments are logged, not stored with results",
    "result_*": "the result store determines this",
    "security_*": "[security] keys: a secret shared by senders and workers, instead of certificates",
    "task_acks_on_*": _SETTLED,
    "task_allow_error_cb_on_chord_header": "link the errback to each part of the chord",
    "task_always_eager": "[task] always_eager",
    "task_annotations": "[limit PATTERN] for limits; other options in a base class, App(task_cls=...)",
    "task_create_missing_queue*": "queues are declared when they are first used, unless [queue NAME] declare = no",
    "task_default_delivery_mode": "messages are persistent",
    "task_default_exchange": _PER_QUEUE,
    "task_default_exchange_type": _PER_QUEUE,
    "task_default_priority": "priority in [route *]",
    "task_default_queue_type": _PER_QUEUE,
    "task_default_rate_limit": "rate_limit in [limit *], which also applies to tasks that have their own limit",
    "task_default_routing_key": _PER_QUEUE,
    "task_eager_propagates": "[task] eager_propagates",
    "task_inherit_parent_priority": "the priority comes from the call or its route",
    "task_protocol": "protocol 2 is sent; protocols 1 and 2 are accepted",
    "task_publish_retry*": "tasks retry publishing for 5 minutes, or for [broker] publish_timeout if that is set",
    "task_queue_max_priority": _PER_QUEUE,
    "task_reject_on_worker_lost": _DIED,
    "task_remote_tracebacks": "tracebacks are stored as text",
    "task_repr_maxlevels": "arguments are shown in Celery's default format",
    "task_retry_on_worker_lost": _DIED,
    "task_routes": "[route PATTERN], or App(router=function)",
    "task_store_eager_result": "eager results are not stored",
    "task_store_errors_even_if_ignored": "with ignore_result nothing is stored; failures are logged",
    "worker_hijack_root_logger": "handlers that the app adds are kept",
    **dict.fromkeys(("worker_log_datefmt", "worker_log_format"), _LOG),
    **dict.fromkeys(("worker_task_log_datefmt", "worker_task_log_format"), _LOG),
    "worker_soft_shutdown_timeout": "[worker] shutdown_timeout sets how long TERM waits, and QUIT does not wait",
    "worker_proc_alive_timeout": "a child process has a minute for worker_process_init",
    "worker_redirect_stdouts*": "what tasks print goes to standard output",
}

_CONNECTING = "the worker retries until it is connected"
_EVENTS = "a worker's queue for events ends with its connection; the queues of Celery's monitors follow this setting"

# Settings that have no effect, each with the reason.
WITHOUT_EFFECT = {
    "beat_enable_remote_control": "greenworker beat --list shows what beat does",
    "beat_remote_control_max_tick_age": "greenworker beat --list shows what beat does",
    "broker_channel_error_retry": _CONNECTING,
    "broker_connection_max_retries": _CONNECTING,
    "broker_connection_retry": _CONNECTING,
    "broker_connection_retry_on_startup": _CONNECTING,
    "broker_failover_strategy": "brokers are tried in the order given",
    "broker_heartbeat_checkrate": "it is derived from the heartbeat interval",
    "broker_native_delayed_delivery_queue_type": "existing queues keep their type, and new ones are quorum queues",
    **dict.fromkeys(
        ("event_queue_durable", "event_queue_exclusive", "event_queue_expires", "event_queue_ttl"), _EVENTS
    ),
    "worker_autoscaler": "[worker] autoscale (--autoscale) enables greenworker's own autoscaler",
    "worker_cancel_long_running_tasks_on_connection_loss": "tasks keep running, and their redeliveries are detected",
    "worker_deduplicate_successful_tasks": "redeliveries of tasks that this worker has finished are always detected",
    "worker_detect_quorum_queues": "greenworker always detects the queue type",
    "worker_enable_prefetch_count_reduction": "prefetch always follows the number of running tasks",
    "worker_enable_soft_shutdown_on_idle": "tasks waiting for their ETA are requeued at every shutdown",
    "worker_lost_wait": "the crash of a child process is noticed at once",
    "worker_pool_putlocks": "a task is only ever handed to a free slot or child process",
    "worker_pool_restarts": "SIGHUP reloads the worker, with its child processes",
    "worker_pool_start_method": "child processes are always forked; with spawn, [worker] preload defaults to no",
    "worker_timer": "greenworker has a single, precise timer",
    "worker_timer_precision": "greenworker has a single, precise timer",
}

# Settings for custom classes that greenworker does not support, each with advice. Celery's defaults are accepted.
REFUSED = {
    "worker_agent": "rewrite it as a greenworker agent (docs/how-to/extending.md)",
    "worker_consumer": "move its additions into a boot step ([consumer] steps)",
}


# The Celery settings that a greenworker setting can come from. The first one that is set is its origin.
_SOURCES = {
    ("broker", "url"): ("broker_read_url", "broker_url", "broker_host", "broker_transport"),
    ("worker", "queues"): ("task_queues", "task_default_queue"),
    ("results", "url"): ("result_backend",),
}


class _Merged:
    """The operator's settings, with the project's values filling in whatever the operator has not set."""

    def __init__(self, settings: Settings) -> None:
        self.origins = {name: origin for name, origin in settings.origins.items() if origin.is_set_by_operator}
        self.settings = replace(settings, origins=MappingProxyType(dict(self.origins)))
        self.problems: list[str] = []

    def is_unset(self, section: str, key: str) -> bool:
        """Return whether the operator has left this setting unset."""
        return self.settings.origin(section, key).is_default

    def put(self, section: str, key: str, value: Any, origin: Origin) -> None:
        """Set a setting that the operator has left unset."""
        changed = replace(getattr(self.settings, section), **{key: value})
        self.settings = replace(self.settings, **{section: changed})
        self.origins[section, key] = origin

    def put_default(self, section: str, key: str) -> None:
        """Give a setting its default for Celery projects, unless the operator has set it."""
        if self.is_unset(section, key):
            self.put(section, key, CELERY_DEFAULTS[section, key].value, CELERY_DEFAULT)

    def take(self, mapping: SettingMapping, value: Any) -> None:
        """Merge a value from the project, or record a problem if it is invalid."""
        if not self.is_unset(mapping.section, mapping.key):
            return
        try:
            read = mapping.read(value, ROW_BY_NAME[mapping.section, mapping.key].kind)
        except ValueError as exc:
            self.problems.append(
                f"{mapping.name} of the Celery project: expected {exc}; got {value!r:.80}. Fix it there, or override "
                f"it with {mapping.label}"
            )
            return
        if read is not None:
            self.put(mapping.section, mapping.key, read, from_project(mapping.name))

    def result(self) -> Settings:
        """Return the merged settings with their origins. Raise SettingsError if there were problems."""
        if self.problems:
            raise SettingsError(self.problems)
        return replace(self.settings, origins=MappingProxyType(self.origins))


def from_project(name: str) -> Origin:
    """Return the origin for a value that comes from the project's setting ``name``."""
    return Origin("project", f"{name} of the Celery project")


def with_project(settings: Settings, celery: Any) -> Settings:
    """Return ``settings`` with the project's values filled in wherever the operator has set nothing.

    If the project sets nothing either, Celery's defaults apply for the broker, the queue and (early) acks. Raise
    SettingsError listing every unusable project setting.
    """
    project, merged = conf.explicit_settings(celery), _Merged(settings)
    merged.problems += _unsupported_classes(project)
    merged.put_default("task", "acks_late")
    merged.put_default("worker", "max_depth")
    _add_pool_and_mapped(merged, project)
    _add_isolation(merged)
    _add_event_options(merged, celery)
    if merged.settings.celery_pool not in PATCHED_POOLS:
        merged.put_default("worker", "keep_context")
    if ("worker", "concurrency") not in merged.origins:
        _add_concurrency(merged, project)
    if project.get("timezone") is None and celery.conf.timezone:  # Django's TIME_ZONE
        merged.take(next(mapping for mapping in MAPPED if mapping.name == "timezone"), celery.conf.timezone)
    if (limit := project.get("broker_pool_limit", conf.UNSET)) is not conf.UNSET:
        # None and 0 turn Celery's pool off, which is also meant to save connections.
        size = min(int(limit or 1), settings.broker.publish_connections) if str(limit or 1).isdecimal() else limit
        merged.take(SettingMapping("broker_pool_limit", "broker", "publish_connections"), size)
    if expires := os.environ.get("CELERY_WORKER_REVOKE_EXPIRES"):
        merged.take(SettingMapping("CELERY_WORKER_REVOKE_EXPIRES", "cluster", "revoke_expires"), expires)
    options = celery.conf.broker_transport_options or {}
    if "visibility_timeout" in options:
        merged.take(
            SettingMapping("broker_transport_options", "broker", "visibility_timeout"), options["visibility_timeout"]
        )
    merged.result()  # raise the problems found so far, which are more informative than broker errors
    _add_servers(merged, project, celery)
    _add_durable_mailbox(merged, celery)
    if celery.conf.worker_disable_rate_limits and merged.is_unset("limit *", "rate_limit"):
        for_all = settings.limits.get("*", LimitSettings())
        unlimited = {**settings.limits, "*": replace(for_all, rate_limit="0/s")}
        merged.settings = replace(merged.settings, limits=MappingProxyType(unlimited))
        merged.origins["limit *", "rate_limit"] = from_project("worker_disable_rate_limits")
    return merged.result()


def with_pool_of_project(settings: Settings, celery: Any) -> Settings:
    """Return the part of ``with_project`` that decides where tasks run.

    It reports no problems, and leaves the queues and servers alone, because receivers of signals may yet change those.
    """
    merged = _Merged(settings)
    _add_pool_and_mapped(merged, conf.explicit_settings(celery))
    return replace(merged.settings, origins=MappingProxyType(merged.origins))


def _add_pool_and_mapped(merged: _Merged, project: Any) -> None:
    merged.settings = replace(merged.settings, celery_pool=_celery_pool(merged, project))
    if merged.settings.celery_pool in POOLS and merged.is_unset("worker", "pool"):
        merged.put("worker", "pool", merged.settings.celery_pool, from_project("worker_pool"))
    for mapping in MAPPED:
        value = project.get(mapping.name, conf.UNSET)
        if value is not conf.UNSET:
            merged.take(mapping, value)


def is_for_prefork(settings: Settings, celery: Any) -> bool:
    """Return whether Celery would use its prefork pool, before the project's settings are merged."""
    return _celery_pool(_Merged(settings), conf.explicit_settings(celery)) == PREFORK


def _celery_pool(merged: _Merged, project: Any) -> str:
    """Return the name of the pool that Celery would use."""
    if not merged.is_unset("worker", "pool"):
        return merged.settings.worker.pool
    name = pool_name(project.get("worker_pool") or PREFORK)
    return PREFORK if name in PROCESS_POOLS else name


def _add_concurrency(merged: _Merged, project: Any) -> None:
    """Choose Celery's concurrency. It counts the machine's cores, and a container's share only on request."""
    worker = merged.settings.worker
    if conf.is_auto(project.get("worker_concurrency")):
        cores, origin = cpu_count(), AUTO_SETTING
    else:
        cores, origin = os.cpu_count() or 2, CELERY_DEFAULT
    slots = 1 if worker.pool == "solo" else cores
    merged.put("worker", "concurrency", max(slots, worker.processes or 1), origin)


def _add_isolation(merged: _Merged) -> None:
    """Choose the default isolation of tasks that were written for prefork."""
    settings = replace(merged.settings, origins=merged.origins)  # or the project's worker_concurrency would not count
    needs_consent = settings.celery_pool == PREFORK and not settings.task.thread_safe
    if needs_consent or asks_for_process(settings):
        merged.put_default("task", "isolation")


def _add_event_options(merged: _Merged, celery: Any) -> None:
    """Take what a receiver of events needs, besides their exchange."""
    settings = merged.settings
    prefix = celery.conf.event_queue_prefix or settings.event_queue_prefix
    content_type = registry.name_to_type.get(celery.conf.event_serializer, settings.event_content_type)
    merged.settings = replace(settings, event_queue_prefix=prefix, event_content_type=content_type)


def _add_durable_mailbox(merged: _Merged, celery: Any) -> None:
    """Have RabbitMQ keep the commands for a node that is down. Redis keeps none, whatever the project sets."""
    is_rabbitmq = broker_of(merged.settings.broker.url[0]).driver == "amqp"
    if is_rabbitmq and celery.conf.control_queue_durable:
        options = {"expires": celery.conf.control_queue_expires, "message_ttl": celery.conf.control_queue_ttl}
        merged.settings = replace(merged.settings, durable_mailbox=options)


def _add_servers(merged: _Merged, project: Any, celery: Any) -> None:
    """Merge the queues, the broker and the result backend."""
    settings = with_queues(merged.settings, celery)
    try:
        settings = servers.with_broker(settings, celery)
        if merged.is_unset("broker", "url"):
            settings = servers.with_tls(settings, celery)
    except ImportError as exc:
        merged.problems.append(
            f"broker_url of the Celery project: {mask_url(str(celery.conf.broker_read_url))} needs a Python package "
            f"that cannot be imported here ({exc}). Install it in the worker's environment"
        )
        return
    except (KeyError, ValueError, TypeError, AttributeError) as exc:  # raised by kombu for an invalid URL
        url = mask_url(str(celery.conf.broker_read_url))
        if url.startswith(("redis", "sentinel")) and find_spec("redis") is None:  # kombu then raises AttributeError
            merged.problems.append(f"broker_url of the Celery project: {url} needs redis-py: pip install redis")
            return
        got = f"{url} ({type(exc).__name__})"
        merged.problems.append(
            f"broker_url of the Celery project: expected a URL such as amqp://user:password@host//, got {got}. Fix it "
            "there, or set [broker] url"
        )
        return
    merged.settings = settings
    if merged.is_unset("results", "url"):
        merged.put("results", "url", servers.results_url(celery), CELERY_DEFAULT)
    prefix = (celery.conf.result_backend_transport_options or {}).get("global_keyprefix") or ""
    # Only a hash tag is needed. Other prefixes would move the keys of shared limits away from the stored ones.
    if "{" in prefix and merged.is_unset("results", "global_keyprefix"):
        merged.put("results", "global_keyprefix", prefix, from_project("result_backend_transport_options"))
    for (section, key), names in _SOURCES.items():
        if merged.is_unset(section, key):
            origins = (from_project(name) for name in names if project.get(name) is not None)
            merged.origins[section, key] = next(origins, CELERY_DEFAULT)


def _unsupported_classes(project: Any) -> Iterable[str]:
    """Yield a problem for each unsupported custom class that the project configures."""
    for name, advice in REFUSED.items():
        value = project.get(name)
        if value is not None and value != DEFAULTS[name]:
            yield (
                f"{name} of the Celery project: expected the default, because greenworker does not support a custom "
                f"class here; got {value!r:.80}. Remove the setting and {advice}"
            )
    pool = project.get("worker_pool")
    if pool is not None and not pool_name(pool):
        yield (
            f"worker_pool of the Celery project: expected one of Celery's pools, got {pool!r:.80}. Remove the setting "
            "and choose one of greenworker's pools with -P"
        )


def pool_name(given: Any) -> str:
    """Return the name of a built-in Celery pool, given by name or class. Return "" for any other pool."""
    dotted = given if isinstance(given, str) else f"{given.__module__}:{given.__qualname__}"
    classes = {name: str(path).replace(":", ".") for name, path in ALIASES.items() if path}
    return next((name for name, path in classes.items() if dotted.replace(":", ".") in {name, path}), "")


def apply_overrides(settings: Settings, celery: Any) -> None:
    """Write the operator's settings into the project's configuration, where Celery's own code reads them.

    Call this before the app is finalized, because its tasks copy some settings then. May raise SettingsError.
    """
    servers.apply_cli_variables()
    overridden = [mapping for mapping in MAPPED if settings.origin(mapping.section, mapping.key).is_set_by_operator]
    for mapping in overridden:
        value = getattr(getattr(settings, mapping.section), mapping.key)
        conf.set_value(celery, mapping.name, mapping.write(value))
    _update_bound_tasks(celery, {mapping.name for mapping in overridden})
    if settings.origin("broker", "url").is_set_by_operator:
        servers.override_broker(settings, celery)
    else:
        servers.override_tls(settings, celery)
    if settings.origin("results", "url").is_set_by_operator:
        servers.override_results(settings, celery)
    if settings.origin("results", "global_keyprefix").is_set_by_operator:
        options = {**(celery.conf.result_backend_transport_options or {})}
        options["global_keyprefix"] = settings.results.global_keyprefix
        conf.set_value(celery, "result_backend_transport_options", options)


def _update_bound_tasks(celery: Any, names: Container[str]) -> None:
    """Update the settings ``names`` in tasks that have already copied them.

    A task copies its settings on first access, for example when ``beat_schedule`` uses ``add.name``.
    """
    for task in list(celery._tasks.values()):  # celery.tasks would finalize the app
        own = list(vars(type(task)))
        if "__bound__" not in own:
            continue
        copied = own[own.index("__bound__") :]  # earlier attributes were set on the task explicitly
        for attribute, name in task.from_config:
            if name in names and attribute in copied:
                setattr(type(task), attribute, celery.conf[name])
