"""The table of all settings: a dataclass a section, a field a setting, each with its kind, default, flags and help.

This is the single place, with ``worker`` for the largest sections and ``named`` for those that a file may have many of:
flags, INI keys, environment variables, conf/greenworker.ini and the reference page all come from these fields
(``table`` lists them as rows). To add a setting, add a field. Objects of these classes are frozen; secrets are left out
of their ``repr``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Literal

from greenworker.base import units
from greenworker.base.records import record
from greenworker.settings.kinds import (
    Address,
    Boolean,
    Choice,
    Duration,
    Integer,
    ListenAddress,
    Names,
    Size,
    Text,
    one_word,
    optional,
    setting,
)
from greenworker.settings.named import LimitSettings, PeriodicSettings, QueueSettings, RouteSettings, TimeZone
from greenworker.settings.urls import BROKER_URLS, RESULTS_URL
from greenworker.settings.worker import ConsumerSettings, WorkerSettings

SERIALIZERS = ("json", "yaml", "msgpack", "pickle")
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
OriginKind = Literal["default", "project", "file", "environment", "override"]

_FILE = Text("FILE", "the path of a file", r"[^\n\0]{1,4096}")
_KEYS = Names(
    "KEY,...",
    "keys of 32 characters or more (letters, digits and _+/=.~-), separated by commas",
    r"[A-Za-z0-9_+/=.~\-]{32,200}",
)
_DELAY = Duration(minimum=units.MILLISECOND)


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """Agents: what runs beside the tasks as long as there is a connection to the broker."""

    class_: tuple[str, ...] = setting(
        (),
        Names(
            "NAME,...",
            "backlog, throttle or names such as package.module:Class, separated by commas",
            r"backlog|throttle|[A-Za-z_][\w.]*:[A-Za-z_][\w.]*",
        ),
        "Agents to run. backlog measures how many messages wait in the queues and how long; throttle takes slots away "
        "while the loop is late or memory is short; your own are classes.",
        flags=("--agent",),
    )
    lag_limit: float = setting(
        0.05, _DELAY, "throttle keeps the loop from being later than this, as far as fewer slots can."
    )
    memory_limit: int | None = optional(
        Size(units.MIB, 1_024 * units.GIB),
        "throttle keeps the process below this much memory, as far as fewer slots can.",
        default_note="memory is not looked at",
    )


@dataclass(frozen=True, slots=True)
class TaskSettings:
    """What holds for every task that does not say otherwise."""

    acks_late: bool = setting(
        True, Boolean(), "Acknowledge when the task is done: it runs again if the process dies. No: when it starts."
    )
    time_limit: float | None = optional(
        _DELAY, "A task is stopped after this time.", flags=("--time-limit",), default_note="no limit"
    )
    soft_time_limit: float | None = optional(
        _DELAY,
        "SoftTimeLimitExceeded is raised in the task after this time; it may catch it.",
        flags=("--soft-time-limit",),
        default_note="no limit",
    )
    max_retries: int = setting(3, Integer(0, 1_000_000), "Retries before a task fails with the error it retried for.")
    default_retry_delay: float = setting(180.0, Duration(), "Wait before a retry that names no time of its own.")
    max_crashes: int = setting(
        3,
        Integer(3, 1_000_000),
        "A task goes to the dead-letter queue when the process has died this many times while it ran.",
    )
    ignore_result: bool = setting(False, Boolean(), "Store no results.")
    track_started: bool = setting(False, Boolean(), "Store the state STARTED when a task begins.")
    default_queue: str = setting(
        "celery",
        Text("NAME", "the name of a queue", r"[^\s,]{1,200}"),
        "Queue of tasks that are sent without naming one.",
    )
    serializer: str = setting("json", Choice(SERIALIZERS), "How arguments of sent tasks are written.")
    compression: str | None = optional(
        Choice(("gzip", "zlib", "bz2", "zstd")), "How bodies of sent tasks are compressed.", default_note="none"
    )
    always_eager: bool = setting(
        False, Boolean(), "Run tasks where they are sent, at once, without a broker: for tests and debugging."
    )
    eager_propagates: bool = setting(
        False, Boolean(), "A task that fails where it is run eagerly raises there, at once, and not at get()."
    )


@dataclass(frozen=True, slots=True)
class BrokerSettings:
    """Where messages come from: RabbitMQ, Redis, or the broker embedded in greenworker."""

    url: tuple[str, ...] = setting(
        (),
        BROKER_URLS,
        "Broker, or several to fail over to; all must lead to the same queues. A password is safer in a file than on "
        "the command line.",
        flags=("-b", "--broker"),
        secret=True,
        default_note="the embedded broker: broker.db in the state folder",
    )
    password: str | None = optional(
        Text("PASSWORD", "a password, or credential:NAME", r"(?!credential:$)[^\0\n]{1,4096}"),
        "The broker's password, for URLs without one. credential:NAME is the file that systemd hands over by "
        "LoadCredential=NAME:FILE.",
        secret=True,
    )
    accept: tuple[str, ...] = setting(
        ("json",),
        Names(expected=f"any of {', '.join(SERIALIZERS)}, separated by commas", pattern="|".join(SERIALIZERS)),
        "Serializers accepted from others. Name pickle only where every producer may run code here.",
    )
    connect_timeout: float = setting(5.0, _DELAY, "Time allowed to one try to connect.")
    heartbeat: float = setting(
        30.0, Duration(), "A connection silent for this long is given up; 0 switches heartbeats off."
    )
    reconnect_delay: float = setting(0.1, _DELAY, "First wait before connecting again; doubled at each failure.")
    reconnect_delay_max: float = setting(
        2.0, _DELAY, "Longest wait before connecting again: so soon after the broker's return tasks start."
    )
    tls_ca: str | None = optional(
        _FILE, "Certificates that the broker's is checked against.", default_note="the system's"
    )
    tls_cert: str | None = optional(_FILE, "Certificate to show to the broker.")
    tls_key: str | None = optional(_FILE, "Private key of tls_cert.")
    tls_verify: bool = setting(True, Boolean(), "Check the broker's certificate and name.")
    publish_timeout: float = setting(
        10.0,
        _DELAY,
        "How long publishing waits for a broker that is unavailable or silent. Unless this is set, tasks that publish "
        "wait for 5 minutes.",
    )
    publish_connections: int = setting(4, Integer(1, 1_000), "Connections kept for publishing.")
    file_group: str | None = optional(
        Text("GROUP", "the name of a group", r"[A-Za-z0-9_][A-Za-z0-9_.\-]{0,63}"),
        "Group that may also use the embedded broker's files.",
        default_note="the user alone",
    )
    synchronous: str = setting(
        "normal",
        Choice(("normal", "full")),
        "What the embedded broker's messages survive: normal, a killed process; full, loss of power (slower).",
    )
    lease_timeout: float = setting(
        60.0,
        Duration(minimum=units.SECOND),
        "A dead worker's messages go to others after this time (Redis and the embedded broker).",
    )
    visibility_timeout: float = setting(
        units.HOUR,
        Duration(minimum=units.SECOND),
        "On Redis, messages that a Celery worker has taken go to others after this time: what the Celery workers "
        "beside this one have as their visibility_timeout. greenworker's own are renewed while they are in hand.",
    )
    global_keyprefix: str | None = optional(
        one_word("PREFIX", "a prefix without blanks"),
        "On Redis, what all keys begin with: what Celery's clients have as global_keyprefix.",
        default_note="nothing",
    )
    sep: str | None = optional(
        one_word("TEXT", "text without blanks"),
        "On Redis, what stands between a queue's name and a priority: what Celery's clients have as sep.",
        default_note="two control characters, as in Celery",
    )
    priority_steps: tuple[str, ...] = setting(
        ("0", "3", "6", "9"),
        Names("NUMBER,...", "priorities from 0 to 9, separated by commas", r"\d"),
        "On Redis, the priorities that a queue has lists for: what Celery's clients have as priority_steps.",
    )


@dataclass(frozen=True, slots=True)
class ResultsSettings:
    """Where results of tasks are kept."""

    url: str | None = optional(
        RESULTS_URL,
        "Results store; none keeps no results.",
        flags=("--result-backend",),
        secret=True,
        default_note="results.db beside the embedded broker; none with any other broker",
    )
    expires: float = setting(units.DAY, Duration(minimum=units.SECOND), "Results are deleted after this time.")
    serializer: str = setting("json", Choice(SERIALIZERS), "How results are written.")
    connections: int = setting(
        10, Integer(2, 1_000), "Connections to Redis at most, however many tasks store results or wait for them."
    )
    persistent: bool = setting(False, Boolean(), "Results sent over rpc:// survive a restart of the broker.")
    buffer_limit: int = setting(
        1_000, Integer(1, 1_000_000), "Results that wait in memory while the store is away; acks wait with them."
    )
    spill_bytes: int = setting(
        64 * units.MIB,
        Size(0, 1_024 * units.GIB),
        "Results beyond buffer_limit wait in a file of this size in the state folder, each counted as 4 KiB at least. "
        "When that is full too, no new tasks are taken.",
    )


@dataclass(frozen=True, slots=True)
class EventsSettings:
    """What the worker tells about its tasks to monitors: Flower, celery events, greenworker events."""

    tasks: bool = setting(
        False,
        Boolean(),
        "Send the events of tasks from the start; remote control switches them too.",
        flags=("-E", "--task-events", "--events"),
    )
    buffer_limit: int = setting(
        10_000, Integer(1, 10_000_000), "Events that wait in memory while the broker is away; then the oldest go."
    )
    buffer_bytes: int = setting(
        32 * units.MIB, Size(units.KIB, 16 * units.GIB), "How long those events may be together; then the oldest go."
    )
    sent: bool = setting(
        False,
        Boolean(),
        "Whoever sends a task tells it, too (task-sent): monitors then know of tasks that no worker has taken yet.",
    )


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """How this node lives with others, greenworker's and Celery's."""

    control: bool = setting(True, Boolean(), "Answer to remote control.")
    heartbeat_interval: float = setting(
        15.0,
        Duration(),
        "How often the node tells others that it is alive; 0 is never. One that is silent for twice that time is lost. "
        "Monitors that ask get an answer at once.",
        flags=("--heartbeat-interval",),
        switches=(("--without-heartbeat", "0"),),
    )
    gossip: bool = setting(
        True,
        Boolean(),
        "Listen to other nodes: know who is alive, and take part in elections.",
        switches=(("--without-gossip", "no"),),
    )


@dataclass(frozen=True, slots=True)
class SecuritySettings:
    """Which messages are trusted, where others may write to the broker."""

    keys: tuple[str, ...] = setting(
        (),
        _KEYS,
        "Sent tasks are signed with the first of these keys; a message that none of them has signed is not run, and "
        "goes to the dead-letter queue. Two, the new one first, while keys are changed.",
        secret=True,
        default_note="nothing is signed, and nothing checked",
    )


@dataclass(frozen=True, slots=True)
class BeatSettings:
    """Beat sends periodic tasks: those of [beat NAME], and those that the app schedules."""

    enabled: bool = setting(
        False,
        Boolean(),
        "Run beat in this worker. It may run in many: of those with the same app one sends, the others stand by.",
        flags=("-B", "--beat"),
    )
    timezone: str = setting("UTC", TimeZone(), "Time zone in which crontab schedules are read.")
    lease_timeout: float = setting(
        10.0,
        Duration(minimum=units.SECOND, maximum=5 * units.MINUTE),
        "When the node that sends is gone, another takes over after this time.",
    )


@dataclass(frozen=True, slots=True)
class GuardianSettings:
    """The guardian watches over green threads: whoever computes, or waits in C, keeps all the others from running."""

    block_after: float = setting(
        1.0,
        Duration(minimum=0.1, maximum=5 * units.MINUTE),
        "A task that has kept the others from running for this time is named in the log, with file and line.",
    )
    hang_after: float = setting(
        5 * units.MINUTE,
        Duration(minimum=2 * units.SECOND),
        "A worker in which nothing has run for this time, and that computes nothing, names the task, puts its messages "
        "back and ends with exit code 75, to be replaced. (Pools gevent and eventlet.)",
    )


@dataclass(frozen=True, slots=True)
class HttpSettings:
    """A page, metrics and health checks over HTTP: see docs/operating.md. A supervisor answers, whatever tasks do."""

    listen: Address | None = optional(  # noqa: RUF009 - it cannot be changed
        ListenAddress(),
        "Where to answer. What other machines reach needs a token.",
        default_note="off",
    )
    token: str | None = optional(
        Text(
            "TOKEN",
            "16 characters or more, without blanks (try: openssl rand -hex 20), or credential:NAME",
            r"credential:[^\0\s/]+|(?!credential:)[!-~]{16,1000}",
        ),
        "Who has it sees arguments, errors and stacks, too, and may change things. credential:NAME is as for [broker] "
        "password.",
        secret=True,
        default_note="numbers and names alone are shown, and nothing can be changed",
    )
    tls_cert: str | None = optional(_FILE, "Certificate to answer with, over HTTPS alone.", default_note="plain HTTP")
    tls_key: str | None = optional(_FILE, "Private key of tls_cert.", default_note="in the file tls_cert")


@dataclass(frozen=True, slots=True)
class LogSettings:
    """What is logged, and how."""

    level: str = setting("INFO", Choice(LEVELS), "Least serious level that is logged.", flags=("-l", "--loglevel"))
    format: str = setting("auto", Choice(("text", "json", "auto")), "auto is text on a terminal and json elsewhere.")
    tasks: str = setting("INFO", Choice(LEVELS), "Level of the two lines a task: received, done.")
    color: str = setting(
        "auto",
        Choice(("auto", "yes", "no")),
        "Colours in text logs; auto is yes on a terminal.",
        switches=(("--no-color", "no"),),
    )
    file: str | None = optional(
        _FILE,
        "File that a worker logs to. In its name %n is the node's name up to the @, %h the host's, %d its domain. If "
        "logrotate moves the file away, a new one is made.",
        flags=("--logfile",),
        default_note="standard error",
    )


def _nothing() -> Mapping[Any, Any]:
    return MappingProxyType({})


@record
class Origin:
    """Where a value comes from.

    ``where`` is ``FILE:LINE``, an environment variable's name, ``command line``, or what in a Celery project gives it.
    """

    kind: OriginKind = "default"
    where: str = "default"

    @property
    def is_default(self) -> bool:
        """Whether the value was not given, and is the default."""
        return self.kind == "default"

    @property
    def is_operators(self) -> bool:
        """Whether it was set where greenworker's settings are: files, environment or command line."""
        return self.kind not in {"default", "project"}

    def __str__(self) -> str:
        return f"environment: {self.where}" if self.kind == "environment" else self.where


DEFAULT_ORIGIN = Origin()


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of one process. ``load_settings`` makes it, and fills in the broker's and results' URLs."""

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
    queues: Mapping[str, QueueSettings] = field(default_factory=_nothing)
    routes: Mapping[str, RouteSettings] = field(default_factory=_nothing)
    limits: Mapping[str, LimitSettings] = field(default_factory=_nothing)
    periodic: Mapping[str, PeriodicSettings] = field(default_factory=_nothing)
    origins: Mapping[tuple[str, str], Origin] = field(default_factory=_nothing, repr=False, compare=False)
    # Makes kombu connections with all that a Celery project has set (ConnectionOptions.make_kombu); no setting.
    make_kombu: Callable[..., Any] | None = field(default=None, repr=False, compare=False)

    def origin(self, section: str, key: str) -> Origin:
        """Return who gave ``[section] key``; the section of a queue is ``queue NAME``."""
        return self.origins.get((section, key), DEFAULT_ORIGIN)
