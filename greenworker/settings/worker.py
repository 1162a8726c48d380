"""The sections [worker] and [consumer] of the table of all settings: see ``model``."""

from __future__ import annotations

import re
from dataclasses import dataclass

from greenworker.base import units
from greenworker.base.records import record
from greenworker.settings.kinds import (
    MOST_SLOTS,
    Boolean,
    Choice,
    Duration,
    Integer,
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
NO_PROCESSES = (
    "there is no pool of processes. One process runs thousands of tasks at once; [worker] processes uses more cores"
)
_STEPS = Names(
    "MODULE:CLASS,...",
    "names such as package.module:Class separated by commas",
    r"[A-Za-z_][\w.]*:[A-Za-z_][\w.]*",
)
_RELEASES = Names(
    "NAME,...",
    "django, sqlalchemy:package.module:Session or package.module:function, separated by commas",
    r"django|(sqlalchemy:)?[A-Za-z_][\w.]*:[A-Za-z_][\w.]*",
)


@record
class PoolName(Choice):
    """One of POOLS. For any other pool that Celery takes, the error says what to use instead."""

    def parse(self, text: str) -> str:
        name = re.sub(r"celery\.concurrency\.(\w+)[:.]TaskPool", r"\1", text).lower()
        name = {"thread": "threads"}.get(name, name)  # its module
        if name == text.lower() and name in self.choices:
            return name
        advice = ""
        if name in self.choices:
            advice = f": {name} stands for that class"
        elif name in PROCESS_POOLS:
            advice = f": {NO_PROCESSES}"
        elif name == "custom" or re.search(r"[:.]", name):
            advice = (
                ". Classes of others cannot be used, nor CELERY_CUSTOM_WORKER_POOL. gevent, the default, runs "
                "thousands of tasks at once, and async def tasks, too"
            )
        raise ValueError(f"{self.expected}{advice}")


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The worker process: what it runs, how much at once, and how it ends."""

    app: str | None = optional(
        Text("MODULE:APP", "module:attribute, such as shop.tasks:app", r"[A-Za-z_][\w.]*(:[A-Za-z_][\w.]*)?"),
        "The App whose tasks are run, as module:attribute.",
        flags=("-A", "--app"),
    )
    include: tuple[str, ...] = setting(
        (),
        Names(
            "MODULE,...", "names of modules separated by commas, such as shop.tasks, shop.mail", r"[A-Za-z_]\w*(\.\w+)*"
        ),
        "Modules with tasks that the worker imports besides those that the App names.",
        flags=("-I", "--include"),
        default_note="none",
    )
    pool: str = setting(
        "gevent",
        PoolName(POOLS),
        "What tasks run on: green threads, native threads, or one at a time.",
        flags=("-P", "--pool"),
    )
    concurrency: int = setting(
        1_000, SlotCount(1, MOST_SLOTS), "Slots in the pool: tasks that run at once.", flags=("-c", "--concurrency")
    )
    processes: int | None = optional(
        ProcessCount(1, 256),
        "Worker processes that one command runs, to use more cores: a supervisor starts them, replaces those that end, "
        "and renews them one by one on a HUP. concurrency, autoscale, prefetch_bytes, database_connections "
        "and the limits of tasks are those of all together.",
        flags=("--processes",),
        default_note="off: one process, without a supervisor",
    )
    max_tasks: int | None = optional(
        Integer(1, 1_000_000_000), "With processes: tasks that each may run before another one takes its place."
    )
    max_memory: int | None = optional(
        Size(units.MIB, 1_024 * units.GIB),
        "With processes: memory that each may use before it is replaced. Ignored, with a warning, if a fresh process "
        "already uses that much.",
    )
    max_age: float | None = optional(Duration(1.0), "With processes: how long each may live before it is replaced.")
    autoscale: SlotRange | None = optional(  # noqa: RUF009 - it is a tuple
        SlotRanges(),
        "As many slots as there is work for, between these two numbers; concurrency does not count then.",
        flags=("--autoscale",),
        default_note="off: concurrency says how many",
    )
    queues: tuple[str, ...] = setting(("celery",), Names(), "Queues to take tasks from.", flags=("-Q", "--queues"))
    exclude_queues: tuple[str, ...] = setting(
        (), Names(), "Queues to leave out of queues.", flags=("-X", "--exclude-queues")
    )
    queue_order: str = setting(
        "shared",
        Choice(("shared", "weighted", "strict")),
        "How queues share the slots: as messages come, by the weight in [queue NAME], or the first in the list first.",
    )
    name: str = setting(
        "greenworker@%h",
        one_word("NAME", "one word; %h stands for the host's name, %n for its first part, %d for the rest"),
        "This node's name in remote control and logs; %h is the host's name, %n its first part, %d the rest. If it is "
        "not given, the second worker on a host is greenworker-2@%h, and a systemd instance is called by its name.",
        flags=("-n", "--name", "--hostname"),
    )
    shutdown_timeout: float = setting(
        60.0, Duration(), "How long a warm shutdown waits for running tasks before it puts them back on the broker."
    )
    prefetch_multiplier: float = setting(
        2.0,
        Number(1, 1_000),
        "Messages taken from the broker in advance, as a multiple of concurrency.",
        flags=("--prefetch-multiplier",),
    )
    prefetch_bytes: int | None = optional(
        Size(units.KIB, 1_024 * units.GIB),
        "Messages taken from the broker are no more than this in all (on RabbitMQ up to twice as much), but always "
        "one. Tasks with large arguments therefore run fewer at a time.",
        default_note="a twelfth of the memory that is left for the process when it starts",
    )
    deferred_limit: int = setting(
        1_000,
        Integer(0, 1_000_000),
        "Tasks held in the process for their ETA or a rate limit; those beyond it wait on the broker.",
    )
    reuse_greenlets: bool = setting(
        True,
        Boolean(),
        "Run one task after another on the same greenlet or thread (faster). Say no for code that leans on "
        "threading.local, where the pool is eventlet or threads: the next task would find there what one left behind. "
        "gevent needs no such care: it drops a greenlet on which anything was left.",
    )
    strict: bool = setting(
        False, Boolean(), "Refuse to start when a module was imported before patching, or a driver blocks the loop."
    )
    release: tuple[str, ...] = setting(
        (),
        _RELEASES,
        "What is given back after every task, in its slot, besides Django's database connections: "
        "sqlalchemy:package.module:Session (a scoped_session), or a function of your own as package.module:function.",
        default_note="django, if the project uses it",
    )
    database_connections: int = setting(
        20,  # four such workers leave a fifth of PostgreSQL's 100 connections to the web processes
        Integer(1, 10_000),
        "Connections to each of Django's databases that the tasks of a Celery project share; the others wait for one. "
        "If none is released for 3 s, a fifth more and one for logging are allowed.",
    )
    steps: tuple[str, ...] = setting(
        (),
        _STEPS,
        "Boot steps of your own, which start once: see docs/extending.md.",
    )
    reload: bool = setting(
        False,
        Boolean(),
        "For development: start again when a module of the project has changed, after the tasks that run. Needs "
        "the package watchfiles.",
        flags=("--reload",),
    )
    state_directory: str | None = optional(
        Text("FOLDER", "the absolute path of a folder", r"(?!.*\s[#;])/[^\n\0]{0,4095}"),
        "Folder of the embedded broker and other state that outlives the process.",
        default_note="$STATE_DIRECTORY (systemd), else $XDG_DATA_HOME/greenworker, else ~/.local/share/greenworker",
    )
    max_body_bytes: int = setting(
        128 * units.MIB,
        Size(units.KIB, 16 * units.GIB),
        "Largest message body; larger ones go to the dead-letter queue.",
    )
    max_headers: int = setting(
        1_000, Integer(10, 1_000_000), "Headers that a message may have; with more it goes to the dead-letter queue."
    )
    max_depth: int = setting(
        200,
        Integer(10, 900),
        "Levels to which lists and mappings in a body may be nested; deeper ones go to the dead-letter queue.",
    )

    @property
    def taken_queues(self) -> tuple[str, ...]:
        """The queues that tasks are taken from: ``queues`` without ``exclude_queues``, in order."""
        return tuple(name for name in self.queues if name not in self.exclude_queues)

    @property
    def slots(self) -> SlotRange:
        """The most slots that the pool may have, and how many it starts with."""
        return self.autoscale or SlotRange(self.concurrency, self.concurrency)


@dataclass(frozen=True, slots=True)
class ConsumerSettings:
    """The connection to the broker while messages are consumed."""

    steps: tuple[str, ...] = setting(
        (),
        _STEPS,
        "Boot steps of your own, which start with each connection to the broker: see docs/extending.md.",
    )
