"""The records of a node's facts: its settings, and what its tasks have done since it started.

``control/checkup`` reports them, and only ``doctor`` asks for them. Times are in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field

from greenworker.base.records import record
from greenworker.execution.run_times import TypicalRun
from greenworker.protocol.costs import CostsByName


@record
class Tally:
    """How a task name's runs have gone: see ``scheduling/tally``."""

    ended: int = 0
    bad_runs: int = 0
    errors: Mapping[str, int] = field(default_factory=dict)  # the bad runs by their kind of error
    caught: int = 0
    for_customer: int = 0  # errors for one account or host, which do not make a run bad
    sign: str = ""  # an error that suggests a shared client
    receiver_errors: Mapping[str, int] = field(default_factory=dict)  # of signals, by "NAME raised EXCEPTION"


@record
class TaskFacts:
    """A task name on one node."""

    # Its settings
    isolation: str = ""  # green or process
    has_own_isolation: bool = False
    acks_late: bool = False
    time_limit: float | None = None

    # Where it runs
    in_children: bool = False
    is_in_children_by_default: bool = False  # no setting asks for that

    # Its runs
    runs: int = 0
    runtime: float | None = None  # the mean of those that have succeeded
    tally: Tally | None = None
    typical_run: TypicalRun | None = None
    limiting_section: str | None = None  # the [host PATTERN] for which its calls wait. That inflates its typical run
    allowed_at_once: int | None = None  # by its own rate or max_running

    # How it has blocked the event loop
    longest_block: float | None = None  # None if the pool has no event loop
    has_long_block: bool = False
    blocks_at: str | None = None


@record
class Setup:
    """How a worker was started."""

    arguments: Sequence[str] = ()  # without secrets
    variables: Sequence[str] = ()  # the names of those that set something
    default_files: Sequence[str] = ()  # the INI files that it reads without -C
    task_settings: Mapping[str, str] = field(default_factory=dict)  # by "SECTION.key"
    name: str = ""  # of its section [worker NAME]
    baseline: int = 0  # the tasks at once of one process
    processes: int | None = None
    cores: int = 1
    is_prefork: bool = False
    has_django_concurrency: bool = False  # Django's tasks, which run one at a time by default
    has_unshared_sessions: bool = False  # green runs keep a connection to Django's database server until they end
    has_been_full: bool = False  # all its slots have been taken at some time
    has_autoscale: bool = False
    children_follow_slots: bool = False  # a higher concurrency would also start more of them
    recycles_children: bool = False  # by max_tasks_per_child or max_memory_per_child
    may_grow: bool = False  # its flags do not ask for what green threads cannot give
    has_threads_pool: bool = False  # the operator has named it
    prefork_children: int = 0
    fitting_children: int | None = None  # in the memory budget


@record
class ErrorGroup:
    """The failures or retries of the task ``name`` with one exception: see ``TaskHistory.failures``."""

    name: str = ""
    state: str = ""
    exception: str | None = None
    error: str = ""  # the message of the latest
    at: float = 0.0  # the Unix time of the latest
    streak: int = 0  # since the task's last success
    ids: Sequence[str] = ()


@record
class NodeFacts:
    """A node. ``tasks`` has the busiest of its ``task_count`` names."""

    setup: Setup | None = None
    slots: int = 0
    max_tasks_per_child: int | None = None
    file_limit: int = 0
    open_files: int = 0
    consumer_timeout: float | None = None
    database_connections: int = 0  # to one of Django's database servers
    unshared_databases: Mapping[str, str] = field(default_factory=dict)  # why, by alias
    blocking_drivers: Sequence[str] = ()
    held_back_drivers: Sequence[str] = ()  # they block as in Celery's pool, and would yield with --thread-safe
    integrations: Mapping[str, str] = field(default_factory=dict)  # their states
    settings_warnings: Sequence[Sequence[str]] = ()  # each has a text and a fix
    version_warnings: Sequence[str] = ()
    task_count: int = 0
    tasks: Mapping[str, TaskFacts] = field(default_factory=dict)
    costs: CostsByName = field(default_factory=dict)
    failures: Sequence[ErrorGroup] = ()
