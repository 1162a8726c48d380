"""The settings of a Celery project: they count below INI files, environment and command line.

The tables say what becomes of every setting that Celery 5.5 to 5.7 know, which a test compares with Celery itself.
``setting_report`` lists a project's settings by them. In a name, * stands for anything.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from celery.app.defaults import DEFAULTS
from celery.concurrency import ALIASES

from greenworker.base.records import record
from greenworker.bridge.config import conf, servers
from greenworker.bridge.config.queues import with_queues
from greenworker.errors import SettingsError
from greenworker.settings.kinds import Kind
from greenworker.settings.model import Origin, Settings
from greenworker.settings.named import LimitSettings
from greenworker.settings.secrets import mask_url
from greenworker.settings.table import ROW_BY_NAME

CELERYS_DEFAULT = Origin("project", "Celery's default")


@record
class Taken:
    """A setting that counts as greenworker's ``[section] key`` where nobody has set that.

    What the operator has set there is told to Celery in turn, whose own code reads it.
    """

    name: str
    section: str
    key: str
    read: Callable[[Any, Kind[Any]], Any] = conf.plain
    write: Callable[[Any], Any] = conf.same

    @property
    def ours(self) -> str:
        """The name of greenworker's setting in messages."""
        return f"[{self.section}] {self.key}"


TAKEN = (
    Taken("accept_content", "broker", "accept", conf.serializers, list),
    Taken("broker_connection_timeout", "broker", "connect_timeout"),
    Taken("broker_heartbeat", "broker", "heartbeat", conf.or_zero),
    Taken("result_expires", "results", "expires", conf.or_none),
    Taken("result_persistent", "results", "persistent"),
    Taken("result_serializer", "results", "serializer", conf.serializer),
    Taken("task_acks_late", "task", "acks_late"),
    Taken("task_compression", "task", "compression", conf.compression, conf.to_compression),
    Taken("task_default_queue", "task", "default_queue"),
    Taken("task_ignore_result", "task", "ignore_result"),
    Taken("task_send_sent_event", "events", "sent"),
    Taken("task_serializer", "task", "serializer", conf.serializer),
    Taken("task_soft_time_limit", "task", "soft_time_limit", conf.or_none),
    Taken("task_time_limit", "task", "time_limit", conf.or_none),
    Taken("task_track_started", "task", "track_started"),
    Taken("timezone", "beat", "timezone", conf.zone),
    Taken("worker_concurrency", "worker", "concurrency", conf.slots),
    Taken("worker_enable_remote_control", "cluster", "control"),
    Taken("worker_eta_task_limit", "worker", "deferred_limit"),
    Taken("worker_log_color", "log", "color", conf.color, conf.to_color),
    Taken("worker_prefetch_multiplier", "worker", "prefetch_multiplier", conf.or_none),
    Taken("worker_send_task_events", "events", "tasks"),
)

# These make up a setting of greenworker's, alone or together.
COMBINED = {
    **dict.fromkeys(("broker_url", "broker_read_url", "broker_host", "broker_port"), ("broker", "url")),
    **dict.fromkeys(("broker_user", "broker_password", "broker_vhost", "broker_transport"), ("broker", "url")),
    "broker_use_ssl": ("broker", "tls_verify"),  # and tls_ca, tls_cert and tls_key
    "broker_transport_options": ("broker", "visibility_timeout"),  # kombu's transport takes the others
    "result_backend": ("results", "url"),
    "task_queues": ("worker", "queues"),
    "worker_direct": ("worker", "queues"),
    "worker_disable_rate_limits": ("limit *", "rate_limit"),
}

_BACKEND = "results are kept in Redis or SQLite, or sent over rpc:// ([results] url)"
_EACH_QUEUE = "it is said for each queue, in [queue NAME]"
_SETTLED = "a task that has failed is acknowledged; one that raises Reject is not"
_DIED = "with [task] acks_late, the messages of a dead process are redelivered, up to [task] max_crashes times"
_LOG = "[log] format is text or json"

# Celery's own code goes on to read them: its client, which tasks send with, its tracer, its result backends. With what
# stands for each in an App of greenworker's own.
USED = {
    **dict.fromkeys(("arangodb_*", "azureblockblob_*", "cache_*", "cassandra_*", "cosmosdbsql_*"), _BACKEND),
    **dict.fromkeys(("couchbase_*", "database_*", "elasticsearch_*", "gcs_*", "mongodb_*", "s3_*"), _BACKEND),
    "beat_cron_starting_deadline": "catch_up_limit in [beat NAME]",
    "beat_schedule": "[beat NAME], or app.schedule(...)",
    "beat_scheduler": "the broker records what beat has sent",
    "broker_login_method": "the URL has user and password",
    "broker_pool_acquire_timeout": "[broker] publish_timeout",
    "broker_pool_limit": "[broker] publish_connections",
    "broker_write_url": "there is one broker for reading and writing",
    "enable_utc": "times in messages are always UTC",
    "imports": "App(include=[...])",
    "include": "App(include=[...])",
    "redis_backend_use_ssl": "rediss:// in [results] url, with the certificates of [broker]",
    "redis_max_connections": "[results] connections",
    "redis_*": "[results] url has it all",
    "result_chord_*": "there are no chords",
    "result_extended": "names and arguments of tasks are in the log, not in results",
    "result_*": "it is decided by the store",
    "security_*": "[security] keys: a secret that senders and workers share, in place of certificates",
    "task_acks_on_*": _SETTLED,
    "task_allow_error_cb_on_chord_header": "there are no chords",
    "task_always_eager": "[task] always_eager",
    "task_annotations": "[limit PATTERN] for limits; other options in a base class, App(task_cls=...)",
    "task_create_missing_queue*": "queues are declared when they are first used, unless [queue NAME] declare = no",
    "task_default_delivery_mode": "messages are persistent",
    "task_default_exchange": _EACH_QUEUE,
    "task_default_exchange_type": _EACH_QUEUE,
    "task_default_priority": "priority in [route *]",
    "task_default_queue_type": _EACH_QUEUE,
    "task_default_rate_limit": "rate_limit in [limit *], which counts for tasks with a limit of their own, too",
    "task_default_routing_key": _EACH_QUEUE,
    "task_eager_propagates": "[task] eager_propagates",
    "task_inherit_parent_priority": "the call or its route gives the priority",
    "task_protocol": "protocol 2 is sent; 1 and 2 are read",
    "task_publish_retry*": "tasks retry publishing for 5 minutes, or for [broker] publish_timeout if that is set",
    "task_queue_max_priority": _EACH_QUEUE,
    "task_reject_on_worker_lost": _DIED,
    "task_remote_tracebacks": "tracebacks are stored as text",
    "task_repr_maxlevels": "arguments are shown as Celery shows them by default",
    "task_retry_on_worker_lost": _DIED,
    "task_routes": "[route PATTERN], or App(router=function)",
    "task_store_eager_result": "an eager result is not stored",
    "task_store_errors_even_if_ignored": "with ignore_result nothing is stored; failures are in the log",
    "worker_hijack_root_logger": "handlers that the app adds stay",
    **dict.fromkeys(("worker_log_datefmt", "worker_log_format"), _LOG),
    **dict.fromkeys(("worker_task_log_datefmt", "worker_task_log_format"), _LOG),
}

_NO_CHILDREN = "tasks do not run in child processes"
_BEAT = "the broker records what beat has sent"
_CONNECTING = "the worker tries until it is connected"
_CONTROL = "remote control has Celery's default names, so that all nodes find each other"
_EVENTS = "events go to the exchange celeryev as JSON, where monitors look for them by default"

# With the reason.
WITHOUT_EFFECT = {
    "beat_enable_remote_control": "greenworker beat --list shows what beat does",
    "beat_max_loop_interval": _BEAT,
    "beat_remote_control_max_tick_age": "greenworker beat --list shows what beat does",
    "beat_schedule_filename": _BEAT,
    "beat_sync_every": _BEAT,
    "broker_channel_error_retry": _CONNECTING,
    "broker_connection_max_retries": _CONNECTING,
    "broker_connection_retry": _CONNECTING,
    "broker_connection_retry_on_startup": _CONNECTING,
    "broker_failover_strategy": "several brokers are tried in their order",
    "broker_heartbeat_checkrate": "it follows from the heartbeat",
    "broker_native_delayed_delivery_queue_type": "queues that exist keep their type, and new ones are quorum queues",
    "control_*": _CONTROL,
    "event_*": _EVENTS,
    "worker_autoscaler": "[worker] autoscale (--autoscale) switches greenworker's own on",
    "worker_cancel_long_running_tasks_on_connection_loss": "a task goes on, and its redelivery is recognised",
    "worker_deduplicate_successful_tasks": "a redelivery of what this worker has finished is always recognised",
    "worker_detect_quorum_queues": "greenworker finds the type of a queue by itself",
    "worker_disable_prefetch": "thousands of slots need prefetch; the least is [worker] prefetch_multiplier = 1",
    "worker_enable_prefetch_count_reduction": "prefetch always follows the number of running tasks",
    "worker_enable_soft_shutdown_on_idle": "tasks that wait for their ETA go back to the broker at every shutdown",
    "worker_lost_wait": _NO_CHILDREN,
    "worker_max_memory_per_child": "it is [worker] max_memory, with [worker] processes",
    "worker_max_tasks_per_child": "it is [worker] max_tasks, with [worker] processes",
    "worker_pool": "the pool is chosen before the project is imported: -P, or [worker] pool",
    "worker_pool_putlocks": _NO_CHILDREN,
    "worker_pool_restarts": _NO_CHILDREN,
    "worker_pool_start_method": _NO_CHILDREN,
    "worker_proc_alive_timeout": _NO_CHILDREN,
    "worker_redirect_stdouts": "what tasks print goes to standard output",
    "worker_redirect_stdouts_level": "what tasks print goes to standard output",
    "worker_soft_shutdown_timeout": "[worker] shutdown_timeout says how long a shutdown waits for running tasks",
    "worker_state_db": "revokes are always kept, in [worker] state_directory",
    "worker_timer": "there is one timer, and it is exact",
    "worker_timer_precision": "there is one timer, and it is exact",
}

# Classes of the project's own that greenworker has no place for, with what to do. Celery's defaults pass.
REFUSED = {
    "worker_agent": "write it as an agent of greenworker's (docs/extending.md)",
    "worker_consumer": "write what it adds as a boot step ([consumer] steps)",
}


# The settings that may have given one of greenworker's, the first that is set having done so.
_SOURCES = {
    ("broker", "url"): ("broker_read_url", "broker_url", "broker_host", "broker_transport"),
    ("worker", "queues"): ("task_queues", "task_default_queue"),
    ("results", "url"): ("result_backend",),
}


class _Merged:
    """The operator's settings, to which the project's are added where he has set nothing."""

    def __init__(self, settings: Settings) -> None:
        self.origins = {name: origin for name, origin in settings.origins.items() if origin.is_operators}
        self.settings = replace(settings, origins=MappingProxyType(dict(self.origins)))
        self.problems: list[str] = []

    def is_free(self, section: str, key: str) -> bool:
        """Whether the operator has left a setting to the project."""
        return self.settings.origin(section, key).is_default

    def put(self, section: str, key: str, value: Any, origin: Origin) -> None:
        """Set a setting that is free."""
        changed = replace(getattr(self.settings, section), **{key: value})
        self.settings = replace(self.settings, **{section: changed})
        self.origins[section, key] = origin

    def take(self, taken: Taken, value: Any) -> None:
        """Add a value of the project's, or a problem with it."""
        if not self.is_free(taken.section, taken.key):
            return
        try:
            read = taken.read(value, ROW_BY_NAME[taken.section, taken.key].kind)
        except ValueError as exc:
            self.problems.append(
                f"{taken.name} of the Celery project: expected {exc}; got {value!r:.80}. Correct it there, or set "
                f"{taken.ours}, which counts over it"
            )
            return
        if read is not None:
            self.put(taken.section, taken.key, read, from_project(taken.name))

    def result(self) -> Settings:
        """All settings, with their origins. Raises SettingsError if there are problems."""
        if self.problems:
            raise SettingsError(self.problems)
        return replace(self.settings, origins=MappingProxyType(self.origins))


def from_project(name: str) -> Origin:
    """The origin of a value that a setting of the project gives."""
    return Origin("project", f"{name} of the Celery project")


def with_project(settings: Settings, celery: Any) -> Settings:
    """``settings`` with the project's where the operator has set nothing, and with Celery's defaults for broker, queue
    and acks, which are early, where the project has not either.

    Raises SettingsError, which names every setting of the project that cannot be used.
    """
    project, merged = conf.given(celery), _Merged(settings)
    merged.problems += _refused(project)
    if merged.is_free("task", "acks_late"):
        merged.put("task", "acks_late", False, CELERYS_DEFAULT)
    if merged.is_free("worker", "max_depth"):
        merged.put("worker", "max_depth", 900, CELERYS_DEFAULT)  # Celery's workers run what is nested deeper than 200
    for taken in TAKEN:
        value = project.get(taken.name, conf.UNSET)
        if value is not conf.UNSET:
            merged.take(taken, value)
    if project.get("timezone") is None and celery.conf.timezone:  # Django's TIME_ZONE
        merged.take(next(taken for taken in TAKEN if taken.name == "timezone"), celery.conf.timezone)
    options = celery.conf.broker_transport_options or {}
    if "visibility_timeout" in options:
        merged.take(Taken("broker_transport_options", "broker", "visibility_timeout"), options["visibility_timeout"])
    merged.result()  # raises what is wrong so far: the broker's own errors say less
    _add_servers(merged, project, celery)
    if celery.conf.worker_disable_rate_limits and "*" not in settings.limits:
        unlimited = {**settings.limits, "*": LimitSettings(rate_limit="0/s")}
        merged.settings = replace(merged.settings, limits=MappingProxyType(unlimited))
        merged.origins["limit *", "rate_limit"] = from_project("worker_disable_rate_limits")
    return merged.result()


def _add_servers(merged: _Merged, project: Any, celery: Any) -> None:
    """Add queues, broker and result backend."""
    settings = with_queues(merged.settings, celery)
    try:
        settings = servers.with_broker(settings, celery)
        if merged.is_free("broker", "url"):
            settings = servers.with_tls(settings, celery)
    except ImportError as exc:
        merged.problems.append(
            f"broker_url of the Celery project: {mask_url(str(celery.conf.broker_read_url))} needs a Python package "
            f"that cannot be imported here ({exc}). Install it in the worker's environment"
        )
        return
    except (KeyError, ValueError, TypeError, AttributeError) as exc:  # kombu's, for an unusable URL
        got = f"{mask_url(str(celery.conf.broker_read_url))} ({type(exc).__name__})"
        merged.problems.append(
            f"broker_url of the Celery project: expected a URL such as amqp://user:password@host//, got {got}. Correct "
            "it there, or set [broker] url"
        )
        return
    merged.settings = settings
    if merged.is_free("results", "url"):
        merged.put("results", "url", servers.results_url(celery), CELERYS_DEFAULT)
    for (section, key), names in _SOURCES.items():
        if merged.is_free(section, key):
            origins = (from_project(name) for name in names if project.get(name) is not None)
            merged.origins[section, key] = next(origins, CELERYS_DEFAULT)


def _refused(project: Any) -> Iterable[str]:
    """What is wrong with the classes of its own that the project names."""
    for name, advice in REFUSED.items():
        value = project.get(name)
        if value is not None and value != DEFAULTS[name]:
            yield (
                f"{name} of the Celery project: expected none of its own, since greenworker has no place for it; got "
                f"{value!r:.80}. Take it out, and {advice}"
            )
    pool = project.get("worker_pool")
    if pool is not None and not pool_name(pool):
        yield (
            f"worker_pool of the Celery project: expected one of Celery's pools, got {pool!r:.80}. Take it out: "
            "greenworker has pools of its own, of which -P chooses one"
        )


def pool_name(given: Any) -> str:
    """The name of a pool of Celery's, which may be given as its class; empty for any other."""
    place = given if isinstance(given, str) else f"{given.__module__}:{given.__qualname__}"
    classes = {name: str(path).replace(":", ".") for name, path in ALIASES.items() if path}
    return next((name for name, path in classes.items() if place.replace(":", ".") in {name, path}), "")


def tell_project(settings: Settings, celery: Any) -> None:
    """Set in the project what INI files, environment or command line say, since Celery's own code reads it there.

    Call it before the app is finalized, when its tasks copy some settings. Raises SettingsError.
    """
    servers.heed_command_variables()
    told = [taken for taken in TAKEN if settings.origin(taken.section, taken.key).is_operators]
    for taken in told:
        value = getattr(getattr(settings, taken.section), taken.key)
        conf.set_value(celery, taken.name, taken.write(value))
    _tell_tasks(celery, {taken.name for taken in told})
    if settings.origin("broker", "url").is_operators:
        servers.tell_broker(settings, celery)
    else:
        servers.tell_tls(settings, celery)
    if settings.origin("results", "url").is_operators:
        servers.tell_results(settings, celery)


def _tell_tasks(celery: Any, names: Container[str]) -> None:
    """Renew the copies of the settings ``names`` in tasks that have made them already.

    A task does so as soon as anybody looks at it, such as a ``beat_schedule`` with ``add.name``.
    """
    for task in list(celery._tasks.values()):  # not celery.tasks, which would finalize the app
        own = list(vars(type(task)))
        if "__bound__" not in own:
            continue
        copied = own[own.index("__bound__") :]  # what stands before it was given to the task itself, and stays
        for attribute, name in task.from_config:
            if name in names and attribute in copied:
                setattr(type(task), attribute, celery.conf[name])
