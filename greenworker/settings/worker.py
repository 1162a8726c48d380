"""The [worker] and [consumer] sections of the settings (see ``model``)."""

from __future__ import annotations

import re
from dataclasses import dataclass

from greenworker.base import units
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.base.records import record
from greenworker.settings.kinds import (
    MAX_SLOTS,
    Boolean,
    BooleanOrAlways,
    Choice,
    Duration,
    Integer,
    Lines,
    Names,
    Number,
    ProcessCount,
    Size,
    SlotCount,
    SlotRange,
    SlotRanges,
    Text,
    one_word,
    optional,
    setting,
)

POOLS = ("gevent", "eventlet", "threads", "solo")
PROCESS_POOLS = ("prefork", "processes")  # Celery's
NO_PREFORK_POOL = (
    "greenworker has no prefork pool, and needs none: without -P, a Celery project's tasks run in child processes"
)
_CLASSES = Names(
    "MODULE:CLASS,...",
    "names such as package.module:Class separated by commas",
    r"[A-Za-z_][\w.]*:[A-Za-z_][\w.]*",
)
_ABSOLUTE_PATH = r"/[^\n\0]{0,4095}"
INTEGRATION_NAMES = sorted(INTEGRATIONS)
_INTEGRATIONS = Names("NAME,...", f"one or more of {', '.join(INTEGRATION_NAMES)}", "|".join(INTEGRATION_NAMES))
_RELEASES = Names(
    "NAME,...",
    "django, sqlalchemy:package.module:Session or package.module:function, separated by commas",
    r"django|(sqlalchemy:)?[A-Za-z_][\w.]*:[A-Za-z_][\w.]*",
)


@record
class PoolName(Choice):
    """One of POOLS. For any other pool that Celery accepts, the error says what to use instead."""

    def parse(self, text: str) -> str:
        name = re.sub(r"celery\.concurrency\.(\w+)[:.]TaskPool", r"\1", text).lower()
        name = {"thread": "threads"}.get(name, name)  # Celery's module name
        if name == text.lower() and name in self.choices:
            return name
        advice = ""
        if name in self.choices:
            advice = f": use {name} instead of that class"
        elif name in PROCESS_POOLS:
            advice = f": {NO_PREFORK_POOL}"
        elif name == "custom" or re.search(r"[:.]", name):
            advice = (
                ". Custom pool classes and CELERY_CUSTOM_WORKER_POOL are not supported. The default, gevent, runs "
                "thousands of tasks at once, including async def tasks"
            )
        raise ValueError(f"{self.expected}{advice}")


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The worker process: what it runs, its concurrency, and how it shuts down."""

    app: str | None = optional(
        Text("MODULE:APP", "module:attribute, such as shop.tasks:app", r"[A-Za-z_][\w.]*(:[A-Za-z_][\w.]*)?"),
        "The app whose tasks to run, as module:attribute. For Django's own tasks, the settings module.",
        default_note="Django's settings, from DJANGO_SETTINGS_MODULE or ./manage.py",
        flags=("-A", "--app"),
    )
    include: tuple[str, ...] = setting(
        (),
        Names("MODULE,...", "module names separated by commas, such as shop.tasks, shop.mail", r"[A-Za-z_]\w*(\.\w+)*"),
        "Task modules to import in addition to those that the app lists.",
        flags=("-I", "--include"),
        default_note="none",
    )
    directory: str | None = optional(
        Text("DIR", "an absolute directory path", _ABSOLUTE_PATH),
        "The project's directory. The worker and every other command change to it, unless --workdir names another. If "
        "it is a symlink, each reload follows it anew.",
        default_note="the current directory",
    )
    environment_file: str | None = optional(
        Text("FILE", "an absolute file path", _ABSOLUTE_PATH),
        "A file of NAME=VALUE lines, which the worker, each reload and every other command add to their environment. "
        "Its values override the variables that are already set. See docs/how-to/configuration.md.",
    )
    base_config: str | None = optional(
        Text("FILE", "an absolute file path", _ABSOLUTE_PATH),
        "Another INI file, which is read before the one that names it. For a project whose code names an INI file, "
        "service install puts that file here.",
    )
    take_over: str | None = optional(
        Text("PATH", "the absolute path that the worker's log names", _ABSOLUTE_PATH),
        "On the default embedded broker, also run the tasks that the project has sent from this other place, such as "
        "before it was moved. The worker's log names the value.",
    )
    user: str | None = optional(
        one_word("USER", "the name or id of a user"),
        "If root starts the worker or another command, it becomes this user before it imports the project or creates "
        "a file. For any other user, this has no effect.",
    )
    pool: str = setting(
        "gevent",
        PoolName(POOLS),
        "How tasks run: on green threads, on native threads, or one at a time. If this is not set and all tasks run in "
        "child processes, the worker uses threads, so that nothing is monkey-patched.",
        flags=("-P", "--pool"),
    )
    concurrency: int = setting(
        1_000,
        SlotCount(1, MAX_SLOTS),
        "Number of tasks that may run at once (the slots in the pool). Choose what your services can take. A Celery "
        "project also takes the flag -c auto as Celery does, for one per core. See docs/explanation/concurrency.md.",
        flags=("-c", "--concurrency"),
        default_note="1000, but 1 for Django's tasks",
    )
    memory_budget: int | None = optional(
        Size(units.MIB, 1_024 * units.GIB),
        "Unless children is set, child processes beyond one per core start only while the worker uses less memory "
        "than this, counting its children and the programs that tasks start. It does not limit green tasks, and no "
        "task is killed for exceeding it. See docs/reference/processes.md.",
        default_note="three quarters of the cgroup's limit, or else half of the memory available at startup",
    )
    observe_calls: bool = setting(
        True,
        Boolean(),
        "Count the tasks' HTTP and SMTP calls, and the errors that they log, for greenworker inspect services, the "
        "metrics and the doctor. With no, the doctor misses a refused call if the task catches the error. The limits "
        "of [host PATTERN] apply either way.",
    )
    time_breakdown: bool = setting(
        True,
        Boolean(),
        "Split each run's time into CPU time, queries, calls and waits, for greenworker top, the dashboard and the "
        "metrics. Unless [task] history is on, only a sample is timed, for at most 2 % of the CPU time. "
        "See docs/how-to/history.md.",
    )
    shared_places: tuple[str, ...] = setting(
        (),
        Lines(
            "PLACE",
            "one place on each line, such as shop.api.session.headers, without wildcards, files or line numbers",
        ),
        "Places that tasks are meant to share, such as a token that they refresh, one on each line and as a finding "
        "prints them. A change there, or in anything below, is no finding of -I greenworker.watch.celery_worker. See "
        "docs/how-to/finding-shared-state.md.",
        default_note="none",
    )
    processes: int | None = optional(
        ProcessCount(1, 256),
        "Number of worker processes, or auto for one per core. A supervisor starts them, replaces any that exit, and "
        "replaces them all on HUP. concurrency, autoscale, children, prefetch_bytes, "
        "database_connections and task limits are totals across all processes. See docs/how-to/several-workers.md.",
        flags=("--processes",),
        default_note="off: one process, without a supervisor",
    )
    only: tuple[str, ...] = setting(
        (),
        Names("NAME,...", "names of [worker NAME] sections separated by commas", r"[^\s,]+"),
        "Run only these of the named workers. With one name, flags such as -c and -Q apply to that worker.",
        flags=("--only",),
        default_note="all",
    )
    nice: int = setting(0, Integer(0, 19), "How much to lower the worker's CPU priority, as with nice -n.")
    preload: bool | None = optional(
        Boolean(),
        "Import the project once and fork the worker processes, which then share its memory, as prefork does. If this "
        "is not set and the import leaves something that breaks in a fork, the log names it, and each process imports "
        "the project. Has no effect with fewer than two processes, or with reload. See docs/how-to/several-workers.md.",
        default_note="yes for a Celery project, unless a pool other than prefork or the spawn method is named",
    )
    max_tasks: int | None = optional(
        Integer(1, 1_000_000_000),
        "Replace a worker process after it has run this many tasks. Requires [worker] processes.",
    )
    max_memory: int | None = optional(
        Size(units.MIB, 1_024 * units.GIB),
        "Replace a worker process when it uses this much memory. Requires [worker] processes. Ignored, with a "
        "warning, if a fresh process already uses that much.",
    )
    max_age: float | None = optional(
        Duration(1.0), "Replace a worker process after this time. Requires [worker] processes."
    )
    children: int | None = optional(
        Integer(1, 1_000),
        "Maximum number of child processes, which run the tasks that [task] isolation takes out of the worker's own "
        "process. If this is not set, those beyond one per core start only as far as the memory budget has room. See "
        "docs/reference/processes.md.",
        flags=("--children",),
        default_note="one per core if tasks are green by default; else concurrency",
    )
    statedb: str | None = optional(
        Text(),
        "The file in which Celery's worker has saved its revokes. A starting worker adopts them, unless the file is "
        "older than [cluster] revoke_expires. Its own state is always kept, in state_directory.",
        flags=("--statedb",),
    )
    max_tasks_per_child: int | None = optional(
        Integer(0, 1_000_000_000),
        "Replace a child process, or a green slot that keeps its context, after it has run this many tasks.",
        flags=("--max-tasks-per-child",),
    )
    max_memory_per_child: int | None = optional(
        Integer(0, 2**40),
        "Replace a child process once a task leaves it with this much resident memory, in KiB as in Celery.",
        flags=("--max-memory-per-child",),
    )
    autoscale: SlotRange | None = optional(  # noqa: RUF009 - an immutable tuple
        SlotRanges(),
        "Scale the number of slots with the load, within these bounds. Overrides concurrency.",
        flags=("--autoscale",),
        default_note="off: concurrency sets a fixed size",
    )
    queues: tuple[str, ...] = setting(("celery",), Names(), "Queues to consume from.", flags=("-Q", "--queues"))
    exclude_queues: tuple[str, ...] = setting(
        (), Names(), "Queues not to consume from, even if they are listed in queues.", flags=("-X", "--exclude-queues")
    )
    queue_order: str = setting(
        "shared",
        Choice(("shared", "weighted", "strict")),
        "How queues share the starts: in order of arrival (shared), by the weight in [queue NAME] (weighted), or in "
        "the order listed (strict). On Redis with shared, a message of higher priority comes first, whichever queue "
        "it is in. For a Celery project on Redis, that is so with all three values. See docs/how-to/routing.md.",
    )
    name: str = setting(
        "greenworker@%h",
        one_word("NAME", "one word, in which %h is the hostname, %n its first part and %d its domain"),
        "Node name for remote control and logs. %h is the hostname, %n its first part and %d its domain. If this is "
        "not set, a second worker on the same host is named greenworker-2@%h, a systemd instance uses its instance "
        "name, and a Celery project's worker is celery@%h unless that name is taken. In a Celery project, a name "
        "without @ stands for celery@NAME.",
        flags=("-n", "--name", "--hostname"),
    )
    shutdown_timeout: float | None = optional(
        Duration(),
        "How long a warm shutdown waits for running tasks. After that, late-acked tasks are requeued, and early-acked "
        "ones are lost. If this is not set and nobody else would end the wait, as under the systemd unit or at a "
        "reload, it is an hour. See docs/how-to/deployment.md.",
        default_note="no limit",
    )
    prefetch_multiplier: float = setting(
        2.0,
        Number(1, 1_000),
        "Number of messages to prefetch, as a multiple of concurrency.",
        flags=("--prefetch-multiplier",),
        default_note="about two seconds of work, but at most twice the concurrency",
    )
    disable_prefetch: bool = setting(
        False,
        Boolean(),
        "Take a message only when its task can start. Overrides prefetch_multiplier. On RabbitMQ and kombu's "
        "transports, a few messages may still wait: one, or a sixteenth of the concurrency.",
        flags=("--disable-prefetch",),
    )
    prefetch_bytes: int | None = optional(
        Size(units.KIB, 1_024 * units.GIB),
        "Maximum total size of the messages that the worker holds (up to twice this on RabbitMQ); one message is "
        "always allowed. Tasks with large arguments therefore run at lower concurrency.",
        default_note="a twelfth of the memory available to the process at startup",
    )
    deferred_limit: int = setting(
        1_000,
        Integer(0, 1_000_000),
        "Maximum number of tasks that wait in the worker's memory for their ETA or a rate limit. Any more are parked "
        "on the broker.",
    )
    reuse_greenlets: bool = setting(
        True,
        Boolean(),
        "Reuse greenlets or threads between tasks (faster). With the threads pool, disable this if your code relies on "
        "threading.local, or a task will see the previous task's values. The gevent and eventlet pools are safe: they "
        "discard any greenlet that has leftover local state.",
    )
    keep_context: bool = setting(
        False,
        Boolean(),
        "Keep context variables and threading.local values from task to task in each slot, as a thread pool does, so "
        "that clients cached in them are reused. Most idle slots give them up after about a minute. Needs "
        "reuse_greenlets. A Celery project's children always keep them. See docs/how-to/shared-state.md.",
    )
    process_signals: bool | None = optional(
        Boolean(),
        "Send a Celery project's signals worker_process_init and worker_process_shutdown in the worker's own process "
        "even if a pool is named for which Celery does not send them. With no, the start does not name their "
        "receivers. Child processes always get both signals.",
        default_note="as in Celery",
    )
    lazy_ca_certificates: bool = setting(
        True,
        Boolean(),
        "Have TLS contexts read only the CA certificates that they need, from a private directory in TMPDIR, instead "
        "of parsing the whole bundle. Does not apply if the threads or solo pool is named.",
    )
    reuse_connections: bool = setting(
        False,
        Boolean(),
        "Let calls such as requests.post and httpx.post take over a connection that another call has just released, "
        "instead of opening one. See docs/how-to/http-clients.md.",
    )
    disabled_integrations: tuple[str, ...] = setting(
        (),
        _INTEGRATIONS,
        "The integrations to turn off, so that the worker leaves their libraries unchanged. greenworker doctor lists "
        "the active ones. See docs/reference/integrations.md.",
    )
    strict: bool = setting(
        False,
        Boolean(),
        "Refuse to start if a module was imported before monkey-patching, or if a driver blocks the event loop.",
    )
    release: tuple[str, ...] = setting(
        (),
        _RELEASES,
        "Resources to release after every task, in the task's slot, besides Django's database connections: "
        "sqlalchemy:package.module:Session (a scoped_session), or your own function as package.module:function.",
        default_note="django, if the project uses it",
    )
    database_connections: int = setting(
        20,  # four such workers leave a fifth of PostgreSQL's default 100 connections for web processes
        Integer(1, 10_000),
        "How many tasks may use connections to Django's databases at once. Further tasks wait for a free one. If this "
        "is not set, it grows on demand to the concurrency, as long as the database server has room, and it shrinks "
        "to fit a small PostgreSQL server. With share_database_connections, it grows only to the tasks that Celery "
        "would run at once with the same flags. See docs/how-to/connections.md.",
    )
    share_database_connections: bool | str = setting(
        False,
        BooleanOrAlways(),
        "Whether tasks share Django's database connections. With no, each run keeps one connection from its first "
        "query until it ends, as in Celery. With yes, it returns the connection after each query or transaction, "
        "unless it has run raw SQL. Use that only if ORM queries leave no state in the session, as a trigger or a "
        "stored function does that sets the tenant. With always, connections are shared even after raw SQL. Use that "
        "only if no task leaves state in its session, as behind PgBouncer in transaction mode.",
    )
    steps: tuple[str, ...] = setting(
        (),
        _CLASSES,
        "Custom boot steps that start once. See docs/how-to/extending.md.",
    )
    middleware: tuple[str, ...] = setting(
        (),
        _CLASSES,
        "Subclasses of greenworker.TaskMiddleware that run around every task, outermost first. "
        "See docs/how-to/extending.md.",
    )
    reload: bool = setting(
        False,
        Boolean(),
        "For development: when a project module or an INI file changes, finish the running tasks and restart. "
        "Requires the watchfiles package.",
        flags=("--reload",),
    )
    state_directory: str | None = optional(
        Text("DIR", "an absolute directory path", rf"(?!.*\s[#;]){_ABSOLUTE_PATH}"),
        "Directory for the embedded broker and other persistent state.",
        default_note=(
            "$STATE_DIRECTORY (systemd), else a service's own with its INI file, else $XDG_DATA_HOME/greenworker, "
            "else ~/.local/share/greenworker"
        ),
    )
    max_body_bytes: int = setting(
        128 * units.MIB,
        Size(units.KIB, 16 * units.GIB),
        "Maximum size of a message body. Larger messages are dead-lettered.",
    )
    max_headers: int = setting(
        1_000, Integer(10, 1_000_000), "Maximum number of headers in a message. Messages with more are dead-lettered."
    )
    max_depth: int = setting(
        200,
        Integer(10, 900),
        "Maximum nesting depth of lists and mappings in a message body. Deeper messages are dead-lettered.",
    )

    @property
    def consumed_queues(self) -> tuple[str, ...]:
        """The queues to consume from: ``queues`` without ``exclude_queues``, in order."""
        return tuple(name for name in self.queues if name not in self.exclude_queues)

    @property
    def slots(self) -> SlotRange:
        """The pool's maximum size and initial size."""
        return self.autoscale or SlotRange(self.concurrency, self.concurrency)


@dataclass(frozen=True, slots=True)
class ConsumerSettings:
    """The broker connection that consumes messages."""

    steps: tuple[str, ...] = setting(
        (),
        _CLASSES,
        "Custom boot steps that start with each broker connection. See docs/how-to/extending.md.",
    )
