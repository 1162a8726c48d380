"""The declaration of all settings: a dataclass per section and a field per setting, with kind, default, flags and help.

Together with ``worker`` (the largest sections) and ``named`` (repeatable sections), this is the single source of truth.
Flags, INI keys, environment variables, conf/greenworker.ini and the reference page are all derived from these fields,
which ``table`` lists as rows. To add a setting, add a field. Instances are frozen, and their ``repr`` omits secrets.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from greenworker.base import units
from greenworker.base.records import record
from greenworker.settings.kinds import (
    Boolean,
    Choice,
    Duration,
    Integer,
    ListenAddress,
    Names,
    Size,
    SocketAddress,
    Text,
    one_word,
    optional,
    setting,
)
from greenworker.settings.named import (
    GREEN,
    ISOLATIONS,
    KEEP_FAILED,
    HostSettings,
    IsolationName,
    LimitSettings,
    PeriodicSettings,
    QueueSettings,
    RouteSettings,
    TaskPatternSettings,
    TimeZone,
)
from greenworker.settings.urls import BROKER_URLS, RESULTS_URL, STORE_URL
from greenworker.settings.worker import ConsumerSettings, WorkerSettings

SERIALIZERS = ("json", "yaml", "msgpack", "pickle")
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
OriginKind = Literal["default", "project", "file", "environment", "override"]

DEFAULT_CONTROL_EXCHANGE = "celery"
# RabbitMQ reserves "amq.", and allows 255 bytes for the name of a queue, which also contains a node's name or a UUID.
_EXCHANGE = Text("NAME", "up to 127 ASCII characters without spaces, and not amq.*", r"(?!amq(\.|$))[!-~]{1,127}")
_FILE = Text("FILE", "a file path", r"[^\n\0]{1,4096}")
_KEYS = Names(
    "KEY,...",
    "keys of at least 32 characters (letters, digits and _+/=.~-), separated by commas",
    r"[A-Za-z0-9_+/=.~\-]{32,200}",
)
_DELAY = Duration(minimum=units.MILLISECOND)


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """Agents: background jobs that run alongside the tasks while the worker is connected to the broker."""

    class_: tuple[str, ...] = setting(
        (),
        Names(
            "NAME,...",
            "backlog, throttle or names such as package.module:Class, separated by commas",
            r"backlog|throttle|[A-Za-z_][\w.]*:[A-Za-z_][\w.]*",
        ),
        "Agents to run. backlog measures queue length and waiting time; throttle reduces concurrency while the event "
        "loop lags or memory is low. Specify your own agents by class.",
        flags=("--agent",),
    )
    lag_limit: float = setting(
        0.05, _DELAY, "The throttle agent reduces concurrency to keep event loop lag below this."
    )
    memory_limit: int | None = optional(
        Size(units.MIB, 1_024 * units.GIB),
        "The throttle agent reduces concurrency to keep the process's memory below this.",
        default_note="no limit",
    )


@dataclass(frozen=True, slots=True)
class TaskSettings:
    """Defaults for all tasks. A task's own options override them."""

    acks_late: bool = setting(
        True,
        Boolean(),
        "Acknowledge a message after its task finishes, so that the task runs again if the process dies. With no, "
        "acknowledge it when the task starts.",
    )
    isolation: str = setting(
        GREEN,
        IsolationName(ISOLATIONS),
        "Where tasks run. With green, they run in the worker's own process. With process, they run in child "
        "processes, one task at a time in each. See docs/explanation/isolation.md.",
        flags=("--isolation",),
    )
    thread_safe: bool = setting(
        False,
        Boolean(),
        "Say that the tasks are thread-safe. Unless isolation is set, they then run green, although the project was "
        "written for prefork. With -P gevent or -P eventlet, it lets tasks overlap where Celery's pool blocks, as "
        "during the queries of psycopg2.",
        flags=("--thread-safe",),
    )
    time_limit: float | None = optional(
        _DELAY,
        "Hard time limit: a task is terminated after this time.",
        flags=("--time-limit",),
        default_note="no limit",
    )
    soft_time_limit: float | None = optional(
        _DELAY,
        "Soft time limit: SoftTimeLimitExceeded is raised in the task after this time. The task can catch it.",
        flags=("--soft-time-limit",),
        default_note="no limit",
    )
    enforce_time_limits: bool | None = optional(
        Boolean(),
        "Apply a Celery project's time limits even where the pool that is named ignores them in Celery: the soft limit "
        "with gevent, and both with eventlet. With no, the start does not name them. Limits in [task PATTERN] and in "
        "child processes always apply.",
        default_note="as in Celery",
    )
    max_retries: int = setting(
        3,
        Integer(0, 1_000_000),
        "Maximum number of retries. After that, the task fails with the error that caused the retry.",
    )
    default_retry_delay: float = setting(180.0, Duration(), "Delay before a retry that specifies no countdown or ETA.")
    max_crashes: int = setting(
        3,
        Integer(3, 1_000_000),
        "Dead-letter a task after the process has died this many times while running it.",
    )
    keep_failed: float = setting(
        3 * units.DAY,
        KEEP_FAILED,
        "How long a task that has failed is kept on the broker with its arguments, so that greenworker failed can "
        "list it and send it again. With no, it is not kept. Arguments that were hidden with argsrepr or kwargsrepr "
        "are kept only if this is set.",
    )
    history: float = setting(
        0.0,
        KEEP_FAILED,
        "How long each finished run is kept in the history, with a short form of its arguments and its result, so "
        "that greenworker history and the dashboard can find it. With no, it is not kept.",
    )
    history_size: int = setting(
        64 * 1024**2,
        Size(1024**2, 1024**3),
        "The most space that the history of all workers may take. Beyond that, the oldest runs are deleted. In Redis, "
        "it also takes no more than 5 % of maxmemory.",
    )
    mask_arguments: bool = setting(
        True,
        Boolean(),
        "In commands, the history and the dashboard, mask arguments whose names end in password, passwd, passphrase, "
        "secret, token, api_key, access_key, private_key, secret_key, authorization or credentials.",
    )
    ignore_result: bool = setting(False, Boolean(), "Do not store results.")
    track_started: bool = setting(False, Boolean(), "Store the STARTED state when a task starts.")
    default_queue: str = setting(
        "celery",
        Text("NAME", "a queue name", r"[^\s,]{1,200}"),
        "Queue for tasks that are sent without one.",
    )
    serializer: str = setting("json", Choice(SERIALIZERS), "Serializer for the arguments of outgoing tasks.")
    compression: str | None = optional(
        Choice(("gzip", "zlib", "bz2", "zstd")), "Compression for the bodies of outgoing tasks.", default_note="none"
    )
    always_eager: bool = setting(
        False, Boolean(), "Run tasks immediately in the calling process, without a broker. For tests and debugging."
    )
    eager_propagates: bool = setting(
        False, Boolean(), "Raise the exception of a failed eager task immediately in the caller instead of at get()."
    )


@dataclass(frozen=True, slots=True)
class BrokerSettings:
    """The message broker: RabbitMQ, Redis, PostgreSQL, or greenworker's embedded broker."""

    url: tuple[str, ...] = setting(
        (),
        BROKER_URLS,
        "Broker URL, or several for failover; all must lead to the same queues. A password is safer in a file than on "
        "the command line.",
        flags=("-b", "--broker"),
        secret=True,
        default_note="the embedded broker: broker.db in the state directory",
    )
    password: str | None = optional(
        Text("PASSWORD", "a password, or credential:NAME", r"(?!credential:$)[^\0\n]{1,4096}"),
        "Broker password for URLs that have none. credential:NAME reads it from the file that systemd provides with "
        "LoadCredential=NAME:FILE.",
        secret=True,
    )
    accept: tuple[str, ...] = setting(
        ("json",),
        Names(expected=f"any of {', '.join(SERIALIZERS)}, separated by commas", pattern="|".join(SERIALIZERS)),
        "Serializers accepted in incoming messages. Allow pickle only if you trust every producer to run code here.",
    )
    connect_timeout: float = setting(5.0, _DELAY, "Timeout for one connection attempt.")
    heartbeat: float = setting(
        30.0, Duration(), "Close a connection that has been silent for this long. 0 disables heartbeats."
    )
    reconnect_delay: float = setting(0.1, _DELAY, "Initial delay before reconnecting. It doubles after each failure.")
    reconnect_delay_max: float = setting(
        2.0, _DELAY, "Maximum delay before reconnecting. Tasks resume within this time once the broker is back."
    )
    tls_ca: str | None = optional(
        _FILE, "CA certificates used to verify the broker's certificate.", default_note="the system's CA certificates"
    )
    tls_cert: str | None = optional(_FILE, "Client certificate to present to the broker.")
    tls_key: str | None = optional(_FILE, "Private key for tls_cert.")
    tls_verify: bool = setting(True, Boolean(), "Verify the broker's certificate and hostname.")
    publish_timeout: float = setting(
        10.0,
        _DELAY,
        "How long publishing waits for an unavailable or unresponsive broker. Unless this is set, publishing from "
        "inside a task waits for 5 minutes.",
    )
    publish_connections: int = setting(
        4,
        Integer(1, 1_000),
        "Size of the connection pool for publishing. A Celery project's own setting can only lower it.",
    )
    file_group: str | None = optional(
        Text("GROUP", "a group name", r"[A-Za-z0-9_][A-Za-z0-9_.\-]{0,63}"),
        "Unix group that may also use the embedded broker's files.",
        default_note="only the owner",
    )
    synchronous: str = setting(
        "normal",
        Choice(("normal", "full")),
        "Durability of the embedded broker. With normal, messages survive a killed process; with full, they also "
        "survive a power failure (slower).",
    )
    lease_timeout: float = setting(
        60.0,
        Duration(minimum=units.SECOND),
        "Redeliver a dead worker's messages to other workers after this time (not on RabbitMQ).",
    )
    visibility_timeout: float = setting(
        units.HOUR,
        Duration(minimum=units.SECOND),
        "Redis only: redeliver a message that a Celery worker has received but not acknowledged after this time. "
        "Match the visibility_timeout of the Celery workers on this broker. It does not limit how long greenworker's "
        "own tasks may run.",
    )
    global_keyprefix: str | None = optional(
        one_word("PREFIX", "a prefix without spaces"),
        "Redis only: prefix for all keys. Match the global_keyprefix of your Celery clients. A Redis Cluster needs a "
        "hash tag in it, such as {celery}.",
        default_note="no prefix",
    )
    sep: str | None = optional(
        one_word("TEXT", "text without spaces"),
        "Redis only: separator between a queue name and a priority. Match the sep of your Celery clients.",
        default_note="two control characters, as in Celery",
    )
    priority_steps: tuple[str, ...] = setting(
        ("0", "3", "6", "9"),
        Names("NUMBER,...", "priorities from 0 to 9, separated by commas", r"\d"),
        "Redis only: the priorities that get their own list in each queue. Match the priority_steps of your Celery "
        "clients.",
    )


@dataclass(frozen=True, slots=True)
class ResultsSettings:
    """Where task results are stored."""

    url: str | None = optional(
        RESULTS_URL,
        "URL of the results store.",
        flags=("--result-backend",),
        secret=True,
        default_note="results.db next to the embedded broker; the broker's database on PostgreSQL; otherwise none",
    )
    expires: float = setting(units.DAY, Duration(minimum=units.SECOND), "Delete results after this time.")
    serializer: str = setting("json", Choice(SERIALIZERS), "Serializer for results.")
    connections: int = setting(
        10,
        Integer(2, 1_000),
        "Maximum number of Redis connections, regardless of how many tasks store or wait for results.",
    )
    persistent: bool = setting(False, Boolean(), "Make results sent over rpc:// survive a broker restart.")
    buffer_limit: int = setting(
        1_000,
        Integer(1, 1_000_000),
        "Maximum number of results buffered in memory while the store is unavailable. Their messages are not "
        "acknowledged in the meantime.",
    )
    spill_bytes: int = setting(
        64 * units.MIB,
        Size(0, 1_024 * units.GIB),
        "Results beyond buffer_limit spill to a file of this size in the state directory, where each counts as at "
        "least 4 KiB. When that is full too, the worker stops accepting tasks.",
    )
    global_keyprefix: str | None = optional(
        one_word("PREFIX", "a prefix without spaces"),
        "Redis only: prefix for all keys. As in Celery, an underscore is added unless it ends in a colon, underscore, "
        "hyphen or dot. A Redis Cluster needs a hash tag in it, such as {celery}.",
        default_note="no prefix",
    )


@dataclass(frozen=True, slots=True)
class EventsSettings:
    """Task events for monitoring tools such as Flower, celery events and greenworker events."""

    tasks: bool = setting(
        False,
        Boolean(),
        "Send task events from startup. Remote control can also enable and disable them.",
        flags=("-E", "--task-events", "--events"),
    )
    buffer_limit: int = setting(
        10_000,
        Integer(1, 10_000_000),
        "Maximum number of events buffered while the broker is unavailable. The oldest are dropped first.",
    )
    buffer_bytes: int = setting(
        32 * units.MIB,
        Size(units.KIB, 16 * units.GIB),
        "Maximum total size of the buffered events. The oldest are dropped first.",
    )
    sent: bool = setting(
        False,
        Boolean(),
        "Send a task-sent event for each published task, so that monitors see tasks before a worker receives them.",
    )
    exchange: str = setting(
        "celeryev",
        _EXCHANGE,
        "The exchange for events and heartbeats. Projects that share a broker see each other's events unless their "
        "exchanges differ.",
    )


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """How this node interacts with other greenworker and Celery nodes."""

    control: bool = setting(True, Boolean(), "Respond to remote-control commands.")
    control_exchange: str = setting(
        DEFAULT_CONTROL_EXCHANGE,
        _EXCHANGE,
        "Remote control uses the exchanges NAME.pidbox and reply.NAME.pidbox. Projects that share a broker obey each "
        "other's commands unless their names differ.",
    )
    heartbeat_interval: float = setting(
        15.0,
        Duration(),
        "Interval between heartbeat events; 0 disables them. A node that is silent for twice this time is considered "
        "lost. Monitors that request a heartbeat get one immediately. If this is not set, the interval grows by 15 s "
        "for every 75 nodes, and a Celery project's heartbeat_sent signal is sent every 2 s, as in Celery.",
        flags=("--heartbeat-interval",),
        switches=(("--without-heartbeat", "0"),),
    )
    gossip: bool = setting(
        True,
        Boolean(),
        "Listen to other nodes' events, to track which are alive and take part in elections.",
        switches=(("--without-gossip", "no"),),
    )
    revoke_expires: float = setting(
        3 * units.HOUR,
        Duration(),
        "A worker that starts later than this after a revoke runs new tasks with the revoked id or stamp; 0 means "
        "never. A Celery project can also set the variable CELERY_WORKER_REVOKE_EXPIRES.",
    )
    store_url: str | None = optional(
        STORE_URL,
        "PostgreSQL or Redis server for shared limits, locks and the history, if the broker cannot keep them.",
        secret=True,
        default_note="the result store, if it is one of those",
    )


@dataclass(frozen=True, slots=True)
class SecuritySettings:
    """Message signing, for brokers that untrusted parties can write to."""

    keys: tuple[str, ...] = setting(
        (),
        _KEYS,
        "Signing keys. Outgoing tasks are signed with the first one. A message that is not signed with any of them is "
        "dead-lettered instead of run. To rotate keys, deploy each step everywhere before the next: add the new key "
        "last, then move it to the front, and remove the old key once its messages have run. See "
        "docs/how-to/deployment.md.",
        secret=True,
        default_note="messages are neither signed nor verified",
    )


@dataclass(frozen=True, slots=True)
class BeatSettings:
    """Beat sends periodic tasks, both from [beat NAME] sections and from the app's own schedule."""

    enabled: bool = setting(
        False,
        Boolean(),
        "Run beat in this worker. Several workers of an app can run it: one sends tasks and the others stand by.",
        flags=("-B", "--beat"),
    )
    timezone: str = setting("UTC", TimeZone(), "Time zone for crontab schedules.")
    lease_timeout: float = setting(
        10.0,
        Duration(minimum=units.SECOND, maximum=5 * units.MINUTE),
        "If the active beat node disappears, another takes over after this time.",
    )
    scheduler: str | None = optional(
        one_word("CLASS", "a class such as redbeat.RedBeatScheduler, or django"),
        "The scheduler class of a Celery project. The active beat node runs it.",
        flags=("--scheduler",),
        default_note="the project's beat_scheduler",
    )
    schedule_file: str | None = optional(
        _FILE,
        "The file in which a Celery project's own scheduler class keeps its state, if it needs one. greenworker's "
        "scheduler only reads from it when celery beat has last sent each entry.",
        flags=("-s", "--schedule", "--schedule-filename"),
        default_note="the project's beat_schedule_filename",
    )
    max_interval: float | None = optional(
        Duration(),
        "The longest time that a Celery project's own scheduler class waits before it checks its entries again.",
        flags=("--max-interval",),
        default_note="the project's beat_max_loop_interval",
    )


@dataclass(frozen=True, slots=True)
class GuardianSettings:
    """The guardian detects a blocked event loop: a task that is CPU-bound or blocks in C code stalls all others."""

    block_after: float = setting(
        1.0,
        Duration(minimum=0.1, maximum=5 * units.MINUTE),
        "Log a task, with file and line, when it has blocked the event loop for this long.",
    )
    hang_after: float = setting(
        5 * units.MINUTE,
        Duration(minimum=2 * units.SECOND),
        "If the event loop is blocked for this long without using CPU, the worker logs the task, requeues its messages "
        "and exits with code 75 so that it can be restarted (gevent and eventlet pools). In a Celery project that "
        "names one of those pools, that happens only if this is set.",
    )


@dataclass(frozen=True, slots=True)
class HttpSettings:
    """Dashboard, metrics and health checks. A supervisor serves them, so no task can stall them."""

    listen: SocketAddress | None = optional(  # noqa: RUF009 - immutable
        ListenAddress(),
        "Address to listen on. An address that is reachable from other machines requires a token.",
        default_note="off",
    )
    token: str | None = optional(
        Text(
            "TOKEN",
            "at least 16 characters without spaces (try: openssl rand -hex 20), or credential:NAME",
            r"credential:[^\0\s/]+|(?!credential:)[!-~]{16,1000}",
        ),
        "Access token. It grants access to task arguments, errors and stack traces, and allows changes. "
        "credential:NAME works as for [broker] password.",
        secret=True,
        default_note="read-only access to numbers and names",
    )
    tls_cert: str | None = optional(
        _FILE, "Server certificate. If set, only HTTPS is served.", default_note="plain HTTP"
    )
    tls_key: str | None = optional(_FILE, "Private key for tls_cert.", default_note="read from the tls_cert file")


@dataclass(frozen=True, slots=True)
class LogSettings:
    """Logging."""

    level: str | None = optional(
        Choice(LEVELS, aliases=(("FATAL", "CRITICAL"),)),
        "Minimum level to log. With INFO, the log has the return values of tasks and the lines of libraries, which "
        "may contain secrets. The worker's start and stop are logged even if this is not set.",
        flags=("-l", "--loglevel"),
        default_note="INFO for greenworker and the packages of your tasks, without return values; otherwise WARNING",
    )
    format: str = setting(
        "auto", Choice(("text", "json", "auto")), "Log format. auto means text on a terminal and json otherwise."
    )
    tasks: str = setting(
        "INFO", Choice(LEVELS), "Level of the two lines logged for each task, when it is received and when it finishes."
    )
    color: str = setting(
        "auto",
        Choice(("auto", "yes", "no")),
        "Use color in text logs. auto means yes on a terminal.",
        switches=(("--no-color", "no"),),
    )
    file: str | None = optional(
        _FILE,
        "The worker's log file. In the path, %n is the node name up to the @, %h the hostname and %d its domain. The "
        "file is reopened if logrotate moves it.",
        flags=("--logfile",),
        default_note="standard error",
    )

    @property
    def root_level(self) -> str:
        """The level of the loggers that have none of their own."""
        return self.level or "WARNING"


def _empty_mapping() -> Mapping[Any, Any]:
    return MappingProxyType({})


@record
class Origin:
    """Where a value comes from.

    ``where`` is ``FILE:LINE``, an environment variable name, ``command line``, or the setting in a Celery project.
    """

    kind: OriginKind = "default"
    where: str = "default"

    @property
    def is_default(self) -> bool:
        """Whether the value is the default because it was not set."""
        return self.kind == "default"

    @property
    def is_set_by_operator(self) -> bool:
        """Whether the operator set the value, in a file, the environment or on the command line."""
        return self.kind not in {"default", "project"}

    def __str__(self) -> str:
        return f"environment: {self.where}" if self.kind == "environment" else self.where


DEFAULT_ORIGIN = Origin()


class SettingsWarning(NamedTuple):
    """A valid setting that does not do what it says, and what to do about it."""

    text: str
    fix: str

    def __str__(self) -> str:
        return f"{self.text}. Fix: {self.fix}"


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of one process. ``load_settings`` creates it and fills in the default broker and results URLs."""

    worker: WorkerSettings = field(default_factory=WorkerSettings)
    consumer: ConsumerSettings = field(default_factory=ConsumerSettings)
    agent: AgentSettings = field(default_factory=AgentSettings)
    task: TaskSettings = field(default_factory=TaskSettings)
    broker: BrokerSettings = field(default_factory=BrokerSettings)
    results: ResultsSettings = field(default_factory=ResultsSettings)
    events: EventsSettings = field(default_factory=EventsSettings)
    cluster: ClusterSettings = field(default_factory=ClusterSettings)
    security: SecuritySettings = field(default_factory=SecuritySettings)
    beat: BeatSettings = field(default_factory=BeatSettings)
    guardian: GuardianSettings = field(default_factory=GuardianSettings)
    http: HttpSettings = field(default_factory=HttpSettings)
    log: LogSettings = field(default_factory=LogSettings)
    queues: Mapping[str, QueueSettings] = field(default_factory=_empty_mapping)
    routes: Mapping[str, RouteSettings] = field(default_factory=_empty_mapping)
    limits: Mapping[str, LimitSettings] = field(default_factory=_empty_mapping)
    hosts: Mapping[str, HostSettings] = field(default_factory=_empty_mapping, kw_only=True)
    tasks: Mapping[str, TaskPatternSettings] = field(default_factory=_empty_mapping, kw_only=True)
    periodic: Mapping[str, PeriodicSettings] = field(default_factory=_empty_mapping)
    workers: Mapping[str, Any] = field(default_factory=_empty_mapping, kw_only=True)  # see named_workers
    # Not a setting: the complete settings of each named worker that is to run, in which ``worker_name`` is its NAME.
    by_worker: Mapping[str, Settings] = field(default_factory=_empty_mapping, repr=False, compare=False, kw_only=True)
    worker_name: str = field(default="", repr=False, compare=False, kw_only=True)
    # Not a setting: the queues of all those workers, which the service's metrics cover.
    service_queues: tuple[str, ...] = field(default=(), repr=False, compare=False, kw_only=True)
    # Not a setting: what ``overridden`` has found for the whole service.
    warnings: tuple[SettingsWarning, ...] = field(default=(), repr=False, compare=False, kw_only=True)
    # Not a setting: the sections' queues, if they replace defaults that only the app knows. Of the named workers, only
    # the first gets them, so that only one warns.
    covered_queues: frozenset[str] = field(default=frozenset(), repr=False, compare=False, kw_only=True)
    origins: Mapping[tuple[str, str], Origin] = field(default_factory=_empty_mapping, repr=False, compare=False)
    # Not a setting: the real paths of the INI files that were read, even if they set nothing.
    files: tuple[str, ...] = field(default=(), repr=False, compare=False, kw_only=True)
    # Not a setting: creates kombu connections with a Celery project's options (ConnectionOptions.make_kombu).
    make_kombu: Callable[..., Any] | None = field(default=None, repr=False, compare=False)
    # Not a setting: the project's TLS options for Redis that [broker] has no key for (ConnectionOptions.redis_tls).
    redis_tls: Mapping[str, Any] | None = field(default=None, repr=False, compare=False)
    # Not a setting: the pool that Celery's own worker would use, or None if the app is not a Celery project.
    celery_pool: str | None = field(default=None, repr=False, compare=False)
    # Not a setting: a Celery project's event_queue_prefix, on which its permissions in RabbitMQ may depend.
    event_queue_prefix: str = field(default="celeryev", repr=False, compare=False, kw_only=True)
    # Not a setting: with its control_queue_durable, the options of kombu's Queue for a node's commands.
    durable_mailbox: Mapping[str, Any] | None = field(default=None, repr=False, compare=False, kw_only=True)
    # Not a setting: the content type of that project's event_serializer, in which Celery's nodes send their events.
    event_content_type: str = field(default="application/json", repr=False, compare=False, kw_only=True)

    def origin(self, section: str, key: str) -> Origin:
        """Return the origin of ``[section] key``. The section of a queue is ``queue NAME``."""
        return self.origins.get((section, key), DEFAULT_ORIGIN)
