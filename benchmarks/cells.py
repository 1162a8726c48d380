"""The table of what is measured. A cell is one question, put to several contenders in turn."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from benchmarks import (
    cores,
    coroutines,
    django_tasks,
    fairness,
    fan_out,
    fleet,
    limits,
    memory,
    mixed,
    order,
    postgresql,
    rates,
    scale_out,
    scraping,
    senders,
    slow_calls,
    streams,
    waiting,
)
from benchmarks.contenders import BARE_POOL, CONTENDERS, FAN_OUT_SLOTS, GREEN_SLOTS, REUSING, fan_out_contenders
from benchmarks.hosts import A_SEVENTH_BROKEN
from benchmarks.rates import CPU, OVER_IDEAL, TASKS
from benchmarks.trial import Figures, Trial
from greenworker.base.units import MIB

OURS = "greenworker"
FLOOR, REDIS_FLOOR, SENDERS_FLOOR = "floor (RabbitMQ)", "floor (Redis)", "floor (RabbitMQ, sending)"
LATENCY_FLOOR = "floor (RabbitMQ, latency)"
LARGER_PREFETCH = "greenworker (larger prefetch)"
WITHOUT_EVENTS = "greenworker (without -E)"
PROJECT = "greenworker (Celery project)"
LIGHT_GREEN, ALL_GREEN, PREFORK_32 = "greenworker (light tasks green)", "greenworker (green)", "celery (prefork, 32)"
CHILDREN_4, PREFORK_4 = "greenworker (4 children)", "celery (prefork, 4)"
ONE_PROCESS, TWO_PROCESSES = "greenworker (1 process)", "greenworker (2 processes)"
DJANGO = "greenworker (Django)"
ALL_CORES = "greenworker (Django, all cores)"
SAME_SLOTS = "greenworker (Django, 32)"
ALWAYS_SHARED = "greenworker (Django, always)"
ONLY_ORM = "greenworker (Django, only ORM)"
SMALL_WORKER = "greenworker (Django, idle)"
WITHOUT_FLAGS = ("greenworker (shop, no flags)", "celery (shop, no flags)")
EIGHT_PROCESSES = "greenworker (--processes 8, green)"
EIGHT_CHILDREN = "greenworker (--processes 8, tasks in children)"
NAMED_WORKERS = "greenworker (named workers)"
DJANGO_POOLS = tuple(name for name in CONTENDERS if name.startswith("celery (Django"))
PREFORK = "celery (Django, prefork, {})".format
THREADED_POOLS = tuple(name for name in DJANGO_POOLS if "prefork" not in name)
SHORT_TASK_POOLS = (PREFORK(2), PREFORK(32), *THREADED_POOLS)  # more children only compete for the cores
WIDE_POOLS = (*map(PREFORK, (32, 48, 64, 90)), *THREADED_POOLS)  # two children would deliver ten webhooks a second
CELERY_THREADS, THREAD_SAFE = "celery (-P threads -c N)", "greenworker (--thread-safe -c N)"
GRAPH_THREADS, GRAPH_THREAD_SAFE = "celery (LangGraph, -P threads)", "greenworker (LangGraph, --thread-safe)"
TWO_CHILDREN, PREFORK_2 = "greenworker (--children 2)", "celery (-c 2)"
BROKERS = {"RabbitMQ": "rabbitmq", "Redis": "redis", "the embedded broker": "embedded"}
BULK_SENDER = "greenworker (bulk)"
SENDER = "greenworker (sender)"  # not in .venv, where redis-py and kombu find more to import
ON_POSTGRESQL = "greenworker (PostgreSQL)"
POSTGRESQL_PEERS = {"pgqueuer": 1.0, "procrastinate": 0.1, "django-tasks-db": 0.1}  # the most of their CPU time
STREAMING = "greenworker (streams)"
STREAMING_GEVENT, STREAMING_THREADS = "celery (streams, gevent)", "celery (streams, threads)"
ASYNC_DEF = "greenworker (async def)"
ASYNC_FLOOR = "a bare loop with green threads"
TRACED = "greenworker (traced)"
MANY_TASKS = "greenworker (200 names)"
CELERYS = ("celery", "celery (shared backend)")
RABBITMQ_PEERS = (*CELERYS, "celery (default flags)", "dramatiq", "dramatiq (default middleware)", "taskiq")
REDIS_PEERS = (*CELERYS, "dramatiq", "dramatiq (default middleware)", "taskiq", "huey", "arq", "saq", "rq")
GREEN_POOLS = (  # ours and the peers', each with its fastest settings
    OURS,
    "greenworker (eventlet)",
    "celery (shared backend)",
    "celery (eventlet, shared backend)",
    "dramatiq",
    "taskiq",
)
SHARED_BACKEND = (
    "Celery makes an object for its results' backend for each task, also where there is none, unless the setting "
    "`result_backend_thread_safe` lets its greenlets share one. It is off by default, and has no flag."
)

GREEN_DJANGO = (
    f"greenworker has `--isolation green`, `share_database_connections = yes` unless its name says always, and "
    f"`-c {GREEN_SLOTS}` unless its name has a number."
)

Medians = Mapping[str, Figures]  # contender -> its figures


@dataclass(frozen=True, slots=True)
class Goal:
    """What greenworker is to reach. ``value`` reads it out of the medians; at least ``least``, or at most ``most``.

    ``bound`` reads what the broker allows, where a contender shows that: one that does nothing but send or receive.
    """

    text: str
    value: Callable[[Medians], float]
    least: float | None = None
    most: float | None = None
    bound: Callable[[Medians], float] | None = None

    def met(self, value: float) -> bool:
        return (self.least is None or value >= self.least) and (self.most is None or value <= self.most)


@dataclass(frozen=True, slots=True)
class Cell:
    """``measure`` is called for each of the ``contenders``, in every round. Its figures are columns of a table.

    ``once``: one round is enough except to publish it, for it takes long, and what it measures hardly varies.
    ``events``: workers run with the flags that turn task events on.
    ``tls``: its figures depend on the version of OpenSSL.
    ``conda``: workers run on conda-forge's Python, which has a current OpenSSL.
    ``shown``: the figures that docs/explanation/performance.md has a row for, where one is not enough.
    ``tall``: it has too many figures for columns, so each is printed as a row.
    ``note``: what a reader has to know to judge its figures.
    ``warm_up``: what greenworker has run before the measurement begins, if anything.
    """

    title: str
    measure: Callable[[Trial], Figures]
    contenders: Sequence[str]
    goals: Sequence[Goal] = ()
    once: bool = False
    events: bool = False
    tls: bool = False
    conda: bool = False
    shown: Sequence[str] = ()
    tall: bool = False
    note: str = ""
    warm_up: str = ""


def limit_cells() -> dict[str, Cell]:
    """The cells of ordered keys, weighted rates and cancelling, on each broker that has them all."""
    backlog = limits.backlog
    rows: dict[str, tuple[str, Callable[..., Figures]]] = {
        "unlimited": ("10,000 tasks without a limit", partial(backlog, task="unlimited", customers=100, each=100)),
        "ordered": ("1,000 ordered keys with 2 tasks each", partial(backlog, task="ordered", customers=1_000, each=2)),
        "ordered-many": ("10,000 such keys", partial(backlog, task="ordered", customers=10_000, each=2)),
        "ordered-deep": (
            "10 ordered keys with 500 tasks each",
            partial(backlog, task="ordered", customers=10, each=500),
        ),
        "weighted": (
            "2,000 tasks under a rate with weights",
            partial(backlog, task="weighted", customers=20, each=100),
        ),
        "weighted-many": ("20,000 such tasks", partial(backlog, task="weighted", customers=200, each=100)),
        "cancel": ("cancelling a job of 1,000 parts", partial(limits.cancelling, parts=1_000)),
        "cancel-large": ("cancelling a job of 10,000 parts", partial(limits.cancelling, parts=10_000)),
    }
    cells = {}
    for title, broker in ("Redis", "redis"), ("PostgreSQL", "postgresql"), ("the embedded broker", "embedded"):
        for name, (text, measure) in rows.items():
            cells[f"limits-{name}-{broker}"] = Cell(
                f"Limits on {title}: {text}", partial(measure, broker=broker), ("greenworker (limits)",), once=True
            )
    return cells


def fair_cells() -> dict[str, Cell]:
    """The cells of ``fair``, on each broker."""
    who = "greenworker (fair)"

    def goal(figure: str, **bounds: Any) -> Goal:
        return Goal(figure, read(who, figure), **bounds)

    behind = [goal(fairness.SORTED, least=2_000), goal(fairness.LATE, most=2)]
    rows: dict[str, tuple[str, Callable[..., Figures], list[Goal]]] = {
        "one": ("behind 20,000 tasks of one customer", partial(fairness.behind_backlog, customers=1), behind),
        "ten": ("behind 20,000 tasks of ten customers", partial(fairness.behind_backlog, customers=10), behind),
        "lone": ("a lone customer's 200 ms tasks", fairness.lone_customer, [goal(fairness.LONE, least=0.9)]),
        "many": ("10,000 customers with two tasks each", fairness.many_customers, [goal(fairness.QUEUES, most=100)]),
        "huge": ("200,000 tasks of one customer", fairness.huge_backlog, [goal(fairness.GROWTH, most=20)]),
    }
    cells = {}
    for title, broker in BROKERS.items():
        for name, (text, measure, goals) in rows.items():
            cells[f"fair-{name}-{broker}"] = Cell(
                f"`fair` with `--thread-safe` on {title}: {text}",
                partial(measure, broker=broker),
                (who,),
                goals,
                once=True,
                shown=[each.text for each in goals],
            )
    return cells


def order_cell(broker: str) -> Cell:
    who = "greenworker (green, 2 processes)"
    return Cell(
        f"The starts of 1,500 tasks of 53 ms on {broker}: `--thread-safe -c 32 --processes 2` and prefork `-c 32`",
        partial(order.burst, broker=BROKERS[broker], count=1_500, cpu_seconds=0.003),
        (who, PREFORK_32),
        (Goal(order.P95, read(who, order.P95), most=32),),
        shown=(order.MEDIAN, order.P95),
        warm_up="one task",
    )


def streams_cell(title: str, task: str, others: Sequence[str], most: float) -> Cell:
    """``most`` is the goal for greenworker's CPU time, over that of each of the ``others``."""
    return Cell(
        f"{streams.STREAMS} streams with {title}",
        partial(streams.read, task=task),
        (STREAMING, *others),
        [Goal(f"times the CPU time of {who}", ratio(STREAMING, who, streams.CHUNK_CPU), most=most) for who in others],
    )


def coroutines_cell(broker: str, others: Sequence[str], *goals: Goal, note: str = "") -> Cell:
    title = f"`async def` tasks on {broker}: empty ones, and {coroutines.AT_ONCE:,} at once that sleep for 1 s"
    measure = partial(coroutines.costs, broker=BROKERS[broker])
    return Cell(title, measure, (ASYNC_DEF, "greenworker (def)", *others), goals, shown=coroutines.UNITS, note=note)


def against_ardiq(text: str, figure: str, most: float) -> Goal:
    return Goal(text, ratio(ASYNC_DEF, "ardiq", figure), most=most, bound=ratio(ASYNC_FLOOR, "ardiq", figure))


def beats(other: str, name: str, least: float, floor: str) -> tuple[Goal, Goal]:
    """``name`` says who it is. Two goals: where the broker is slower than both, CPU time alone tells them apart.

    ``floor`` is the contender that shows how fast the broker is.
    """

    def over_other(who: str) -> Callable[[Medians], float]:
        return lambda medians: medians[who][TASKS] / medians[other][TASKS]

    return (
        Goal(f"times the tasks/s of {name}", over_other(OURS), least=least, bound=over_other(floor)),
        Goal(
            f"times less CPU time a task than {name}",
            lambda medians: medians[other][CPU] / medians[OURS][CPU],
            least=least,
        ),
    )


def dearer_than(other: str, figure: str = CPU) -> Callable[[Medians], float]:
    return lambda medians: medians[OURS][figure] / medians[other][figure]


def project_over(other: str) -> Callable[[Medians], float]:
    """The CPU time of a Celery project's task in greenworker, over that in ``other``."""
    return lambda medians: medians[PROJECT][CPU] / medians[other][CPU]


def less_than(other: str) -> Callable[[Medians], float]:
    """How many times as much CPU time a Celery project's task takes in ``other``."""
    return lambda medians: medians[other][CPU] / medians[PROJECT][CPU]


def ratio(one: str, other: str, figure: str) -> Callable[[Medians], float]:
    return lambda medians: medians[one][figure] / medians[other][figure]


def read(contender: str, figure: str) -> Callable[[Medians], float]:
    return lambda medians: medians[contender][figure]


own = partial(read, OURS)


def share_lost(medians: Medians) -> float:
    """How many % of its own tasks/s task events cost."""
    return 100 * (1 - medians[OURS][TASKS] / medians[WITHOUT_EVENTS][TASKS])


def two_over_one(figure: str) -> Callable[[Medians], float]:
    """How many times as much two processes do as one."""
    return lambda medians: medians[TWO_PROCESSES][figure] / medians[ONE_PROCESS][figure]


def spread(medians: Medians) -> float:
    """The largest of its own figures over the smallest."""
    return max(medians[OURS].values()) / min(medians[OURS].values())


def slowdown_of_claims(medians: Medians) -> float:
    figures = medians[ON_POSTGRESQL]
    return max(figures[postgresql.BACKLOG], figures[postgresql.DELAYED]) / figures[postgresql.SHORT]


def over_best_celery(medians: Medians, ours: str = DJANGO) -> float:
    """greenworker's tasks a second with the Django project, over those of Celery's best pool."""
    measured = [name for name in DJANGO_POOLS if name in medians] or DJANGO_POOLS  # KeyError if there is none
    return medians[ours][TASKS] / max(medians[name][TASKS] for name in measured)


def django_cell(
    title: str,
    task: str,
    counts: tuple[int, int],
    least: float,
    pools: Sequence[str] = SHORT_TASK_POOLS,
    **options: Any,
) -> Cell:
    """``options`` are those of ``django_tasks.backlog``."""
    return Cell(
        title,
        partial(django_tasks.backlog, task=task, counts=counts, **options),
        (DJANGO, ALL_CORES, *pools),
        (
            Goal("times the tasks/s of Celery's best pool", over_best_celery, least=least),
            Goal("times that with --processes auto", partial(over_best_celery, ours=ALL_CORES), least=max(least, 1.5)),
        ),
        tls=options.get("tls", False),
        note=GREEN_DJANGO,
    )


def default_cell(title: str, task: str, count: int) -> Cell:
    """Both workers run the Django project without any flags."""
    return Cell(
        title,
        partial(django_tasks.backlog, task=task, counts=(count, count)),
        WITHOUT_FLAGS,
        (
            Goal("times the tasks/s of prefork", ratio(*WITHOUT_FLAGS, TASKS), least=0.9),
            Goal("times its CPU time", ratio(*WITHOUT_FLAGS, CPU), most=1),
            Goal("times its memory", ratio(*WITHOUT_FLAGS, mixed.PSS), most=1.1),
        ),
    )


def workflows_cell(slots: int, count: int) -> Cell:
    workers = f"greenworker (workflows, {slots})", f"celery (workflows, {slots})"
    return Cell(
        f"A workflow of 100 SQLAlchemy queries in threads, with `-P gevent -c {slots}`",
        partial(django_tasks.backlog, task="workflow", counts=(count, count)),
        workers,
        (Goal("times the CPU time of Celery", ratio(*workers, CPU), most=1),),
    )


def kept_cell(title: str, task: str, baseline: str, counts: tuple[int, int], least: float) -> Cell:
    """The arguments are those of ``django_tasks.with_kept_connections``."""
    return Cell(
        title,
        partial(django_tasks.with_kept_connections, task=task, baseline=baseline, counts=counts),
        (DJANGO, SAME_SLOTS, PREFORK(32), ALWAYS_SHARED, ONLY_ORM),
        (
            Goal("times the tasks/s of prefork at the same -c", ratio(SAME_SLOTS, PREFORK(32), TASKS), least=least),
            Goal("times the tasks/s of the ORM, with always", ratio(ALWAYS_SHARED, ONLY_ORM, TASKS), least=0.9),
        ),
        note=GREEN_DJANGO,
    )


def cores_cell(title: str, *, large: bool) -> Cell:
    prefork = "celery (-c 8)"
    return Cell(
        title,
        partial(cores.eight_processes, large=large),
        (EIGHT_PROCESSES, EIGHT_CHILDREN, prefork),
        (
            Goal("times prefork's memory at the start", ratio(EIGHT_PROCESSES, prefork, cores.AT_START), most=1),
            Goal("times its memory after the tasks", ratio(EIGHT_PROCESSES, prefork, cores.AFTER_TASKS), most=1),
            Goal("times its CPU time to start", ratio(EIGHT_PROCESSES, prefork, cores.START_CPU), most=2),
        ),
        once=True,
    )


def named_workers_cell(title: str, names: Sequence[str], *goals: Goal) -> Cell:
    contenders = (NAMED_WORKERS, "celery (separate workers)", "celery (forked workers)")
    return Cell(title, partial(cores.named_workers, names=names), contenders, goals, once=True)


def mebibytes_after_tasks(medians: Medians) -> float:
    return medians[NAMED_WORKERS][cores.AFTER_LOAD] * memory.MEGABYTE / 2**20


def as_fast_as_threads(ours: str, celerys: str) -> Goal:
    def compare(medians: Medians) -> float:
        return medians[ours][slow_calls.SECONDS] / medians[celerys][slow_calls.SECONDS]

    return Goal("times the seconds of Celery's threads", compare, most=1.1)


def slow_calls_cell(count: int, *goals: Goal) -> Cell:
    return Cell(
        f"{count:,} calls of 20 to 40 s",
        partial(slow_calls.backlog, count=count, slots=count, seconds=(20.0, 40.0)),
        (THREAD_SAFE, CELERY_THREADS),
        (as_fast_as_threads(THREAD_SAFE, CELERY_THREADS), *goals),
        once=True,
    )


def fan_out_cell(name: str, title: str, *goals: Goal, warmup: float, **options: Any) -> Cell:
    """``options`` are those of ``fan_out.steady``."""
    measure = partial(fan_out.steady, warmup=warmup, **options)
    contenders = list(fan_out_contenders(name))
    return Cell(title, measure, contenders, goals, tls=True, warm_up=f"{warmup:g} s of deliveries")


def reuse_goal(cell: str, client: str, other_client: str, least: float) -> Goal:
    """The rate of ``client`` with ``reuse_connections``, over that of ``other_client`` without."""
    slots = FAN_OUT_SLOTS[cell]
    reusing = f"{REUSING} ({client}, {slots[client][REUSING]})"
    other = f"{OURS} ({other_client}, {slots[other_client][OURS]})"
    text = f"times the rate of {other_client}, for {client} with reuse_connections"
    return Goal(text, ratio(reusing, other, fan_out.RATE), least=least)


def cost_goal(other: str, most: float, client: str = "urllib3.PoolManager") -> Goal:
    """The CPU time of a delivery with a shared client, over that of another worker."""
    ours, theirs = (f"{name} ({client}, {FAN_OUT_SLOTS['fan-out'][client][name]})" for name in (OURS, other))
    return Goal(f"times the CPU time of {other}, for {client}", ratio(ours, theirs, fan_out.DELIVERY_CPU), most=most)


CELLS = {
    "fan-out": fan_out_cell(
        "fan-out",
        "HTTPS deliveries from one core to 100 hosts",
        cost_goal(BARE_POOL, most=1.2),
        cost_goal("dramatiq", most=0.9),
        cost_goal("dramatiq", most=0.9, client="geventhttpclient"),
        reuse_goal("fan-out", "requests.post", "requests.Session", least=0.85),
        reuse_goal("fan-out", "httpx.post", "requests.Session", least=0.85),
        reuse_goal("fan-out", "httpx.Client", "requests.Session", least=0.85),
        warmup=fan_out.WARMUP_SECONDS,
    ),
    "fan-out-one-host": fan_out_cell(
        "fan-out-one-host", "The same to one host", warmup=fan_out.WARMUP_SECONDS, hosts=1
    ),
    "fan-out-hosts": fan_out_cell(
        "fan-out-hosts",
        "The same to 1,000 hosts, of which a seventh fail or hang",
        reuse_goal("fan-out-hosts", "requests.post", "requests.post", least=0.9),
        warmup=fan_out.MANY_HOSTS_WARMUP_SECONDS,
        hosts=1_000,
        kinds=A_SEVENTH_BROKEN,
    ),
    "fan-out-5000": Cell(
        "5,000 HTTPS calls at once", fan_out.all_at_once, list(fan_out_contenders("fan-out-5000")), once=True, tls=True
    ),
    "default-webhook": default_cell("Read a row, post it to a server that takes 200 ms, write the row", "deliver", 100),
    "default-orm": default_cell("One ORM update", "update", 3_000),
    "default-empty": default_cell("An empty task", "empty", 5_000),
    "workflows-4": workflows_cell(4, 150),
    "workflows-50": workflows_cell(50, 300),
    "django-https": django_cell(
        "Webhook: read a row, `requests.post` over HTTPS, write the row",
        "deliver",
        (1_500, 450),
        3,
        WIDE_POOLS,
        tls=True,
    ),
    "django-httpx": django_cell(
        "The same with `httpx.post`", "deliver_with_httpx", (1_500, 450), 3, WIDE_POOLS, tls=True
    ),
    "django-https-conda": replace(
        django_cell("The same on conda-forge's Python", "deliver", (1_500, 900), 1.5, WIDE_POOLS, tls=True),
        conda=True,
    ),
    "django-webhook": django_cell("`requests.post` over plain HTTP", "deliver", (3_000, 2_000), 1.3, WIDE_POOLS),
    "django-orm": django_cell("One ORM update", "update", (4_000, 1_200), 2.2),
    "django-raw": django_cell("One update in raw SQL", "update_raw", (1_000, 1_200), 1, [PREFORK(2)]),
    "django-receiver": kept_cell(
        "Plain HTTP, with a `connection_created` receiver that runs SQL",
        "deliver_with_receiver",
        "deliver",
        (3_000, 1_500),
        0.95,
    ),
    "django-raw-wait": kept_cell(
        "One raw `SELECT`, then a wait of 1 s", "read_raw_and_wait", "read_and_wait", (3_000, 480), 0.95
    ),
    "django-empty": django_cell("An empty task", "empty", (15_000, 1_500), 6),
    "django-chain": django_cell(
        "Chains of three empty tasks", "empty", (4_500, 1_500), 3, [PREFORK(2)], send=django_tasks.chain_of_three
    ),
    "django-chord": django_cell(
        "Chords of 50 empty tasks", "empty", (7_650, 1_530), 4, [PREFORK(2)], send=django_tasks.chord_of_fifty
    ),
    "django-tasks": Cell(
        "Empty tasks of Django's tasks framework on Redis, with their results and `-c 1000`",
        partial(rates.empty_tasks, broker="redis"),
        ("greenworker (django.tasks)",),
    ),
    "django-memory": Cell(
        "The Django project after 100 ORM updates: `-c 1` and `--isolation green`, against prefork `-c 1`",
        django_tasks.small_worker,
        (SMALL_WORKER, "greenworker (Django, green)", PREFORK(1)),
        (Goal("times the memory of prefork -c 1", ratio(SMALL_WORKER, PREFORK(1), mixed.PSS), most=1),),
    ),
    "cores": cores_cell("The Django project with 100 MB more to import", large=True),
    "cores-small": cores_cell("The Django project as it is, with one model", large=False),
    "five-workers": named_workers_cell(
        "Five workers with `isolation = green`, and beat",
        ("default", "notify", "export", "search", "backup"),
        Goal("MiB after the tasks", mebibytes_after_tasks, most=480),
        Goal("CPU seconds to start", lambda medians: medians[NAMED_WORKERS][cores.START_CPU], most=7),
    ),
    "two-workers": named_workers_cell(
        "Two such workers and beat", ("default", "notify"), Goal("MiB after the tasks", mebibytes_after_tasks, most=300)
    ),
    "slow-calls": slow_calls_cell(
        100, Goal(slow_calls.PEAK, read(THREAD_SAFE, slow_calls.PEAK), most=150 * MIB / memory.MEGABYTE)
    ),
    "slow-calls-2000": slow_calls_cell(2_000),
    "slow-calls-langgraph": Cell(
        "1,500 calls of 3 to 10 s through LangGraph, 500 at once",
        partial(slow_calls.backlog, count=1_500, slots=500, seconds=(3.0, 10.0)),
        (GRAPH_THREAD_SAFE, GRAPH_THREADS),
        (as_fast_as_threads(GRAPH_THREAD_SAFE, GRAPH_THREADS),),
        once=True,
    ),
    "empty": Cell(
        "Empty tasks on RabbitMQ, in each green pool",
        rates.empty_tasks,
        (*GREEN_POOLS[:2], PROJECT, *GREEN_POOLS[2:]),
        note=SHARED_BACKEND,
    ),
    "amqp-noop": Cell(
        "Empty tasks on RabbitMQ",
        rates.empty_tasks,
        (OURS, LARGER_PREFETCH, *RABBITMQ_PEERS, "bare kombu consumer", FLOOR),
        (
            *beats("celery", "Celery", 10, FLOOR),
            *beats("dramatiq", "Dramatiq", 1.5, FLOOR),
            *beats("bare kombu consumer", "a bare kombu consumer", 1.5, FLOOR),
            Goal("times the CPU time of the floor", dearer_than(FLOOR), most=3),
        ),
        note=f"{SHARED_BACKEND} "
        "Celery's ten tasks a second are what its default flags give with gevent: Celery 5.7 then waits 0.1 s "
        "after each message for heartbeats on the connection that carries its events. `--without-gossip "
        "--without-heartbeat` spares it that connection.",
    ),
    "redis-noop": Cell(
        "Empty tasks on Redis",
        partial(rates.empty_tasks, broker="redis"),
        (OURS, LARGER_PREFETCH, *REDIS_PEERS, REDIS_FLOOR),
        (
            *beats("celery", "Celery", 15, REDIS_FLOOR),
            *beats("dramatiq", "Dramatiq", 3, REDIS_FLOOR),
            Goal("times the CPU time of the floor", dearer_than(REDIS_FLOOR), most=2.2),
        ),
        note=f"{SHARED_BACKEND} "
        "RQ runs one task at a time, for it has no slots. This floor decodes each message, starts a greenlet for it, "
        "and waits while Redis looks for more. greenworker runs tasks meanwhile, and so can do more of them a second.",
    ),
    "sqlite-noop": Cell("Empty tasks on the embedded broker", partial(rates.empty_tasks, broker="embedded"), (OURS,)),
    "processes": Cell(
        "Tasks per second that compute for 1 ms, in two processes (higher is better)",
        partial(rates.computing_tasks, brokers=BROKERS),
        (TWO_PROCESSES, ONE_PROCESS),
        [Goal(f"times the tasks/s of one process on {title}", two_over_one(title), least=1.85) for title in BROKERS],
        note="On two processors, which the broker shares with the workers.",
    ),
    "sleep": Cell(
        "5,000 tasks that wait 0.5 s, 1,000 at once",
        rates.sleeping_tasks,
        (OURS, "celery", "dramatiq", "taskiq"),
        (Goal("times the ideal 2.5 s", own(OVER_IDEAL), most=1.15),),
    ),
    "results": Cell(
        "Empty tasks on RabbitMQ, their results stored in Redis",
        partial(rates.empty_tasks, results=True),
        (OURS, "celery"),
        beats("celery", "Celery", 6, FLOOR),
        note="Celery runs with `result_backend_thread_safe` and a higher `redis_max_connections`. By default each of "
        "its tasks makes a connection to Redis of its own, which is several times slower.",
    ),
    "project": Cell(
        "Empty tasks of a Celery project with `--isolation green`, on RabbitMQ",
        rates.empty_tasks,
        (PROJECT, OURS, "celery (shared backend)"),
        (
            Goal("times the CPU time of greenworker's own App", project_over(OURS), most=1.5),
            Goal("times less CPU time a task than Celery", less_than("celery (shared backend)"), least=5),
        ),
        note="greenworker runs the same app as Celery. " + SHARED_BACKEND,
    ),
    "project-results": Cell(
        "Empty tasks of a Celery project with `--isolation green`, their results stored in Redis",
        partial(rates.empty_tasks, results=True),
        (PROJECT, "celery"),
        (Goal("times less CPU time a task than Celery", less_than("celery"), least=8),),
        note="Celery runs with `result_backend_thread_safe` and a higher `redis_max_connections`.",
    ),
    "project-sending": Cell(
        "Tasks of a Celery project with `--isolation green` that send another task, RabbitMQ",
        partial(rates.empty_tasks, task="sends"),
        (PROJECT, "celery (shared backend)"),
        (Goal("times less CPU time a task than Celery", less_than("celery (shared backend)"), least=2),),
        note="In greenworker the task goes on when RabbitMQ has confirmed the message, in Celery when it is written.",
    ),
    "child-noop": Cell(
        "Empty tasks in 4 child processes: `--isolation process` and Celery's prefork, RabbitMQ",
        rates.empty_tasks,
        (CHILDREN_4, PREFORK_4),
        (Goal("times the CPU time of prefork", ratio(CHILDREN_4, PREFORK_4, CPU), most=1),),
        note="CPU time is that of the worker and all its children. They share all processors with the broker.",
    ),
    "mixed": Cell(
        "200 I/O-bound (100 ms) and 2 CPU-bound (200 ms) tasks a second, then a backlog of 2,020: a Celery project on "
        f"Redis, with `isolation = green` for the first kind and `-c {GREEN_SLOTS}`, or prefork `-c 32`",
        mixed.light_and_heavy,
        (LIGHT_GREEN, ALL_GREEN, PREFORK_32),
        (
            Goal("times the median delay of prefork", ratio(LIGHT_GREEN, PREFORK_32, mixed.DELAY_P50), most=1),
            Goal("times the p99 delay of prefork", ratio(LIGHT_GREEN, PREFORK_32, mixed.DELAY_P99), most=1),
            Goal("times as fast as prefork at draining", ratio(PREFORK_32, LIGHT_GREEN, mixed.DRAIN), least=2),
            Goal("times less memory than prefork", ratio(PREFORK_32, LIGHT_GREEN, mixed.PSS), least=6),
        ),
        shown=(mixed.DELAY_P50, mixed.DELAY_P99, mixed.DRAIN, mixed.PSS),
        warm_up=f"about {mixed.WARMUP} tasks",
        note="The delay is that of the tasks that wait, after a warm-up. Memory is that of all processes, during the "
        "backlog. Results are stored. Workers share all processors with Redis and the client. On a slow machine this "
        "rate saturates prefork, whose delay then is mostly time in the queue.",
    ),
    "order-redis": order_cell("Redis"),
    "order-rabbitmq": order_cell("RabbitMQ"),
    **fair_cells(),
    **limit_cells(),
    "events": Cell(
        "Empty tasks on RabbitMQ, with task events (-E)",
        rates.tasks_with_events,
        (OURS, WITHOUT_EVENTS, "celery"),
        (*beats("celery", "Celery", 6, FLOOR), Goal("% of the tasks/s without events lost", share_lost, most=25)),
        events=True,
        note="Measured until a monitor has received all events. Celery runs with `broker_heartbeat` 0, without which "
        "it does ten tasks a second.",
    ),
    "tracing": Cell(
        "Empty tasks on RabbitMQ, with OpenTelemetry's spans",
        rates.empty_tasks,
        (TRACED, OURS),
    ),
    "breakdown": Cell(
        "A task of 3 ms with five waits, with `time_breakdown` and without",
        partial(rates.cost_of_setting, flag="--worker-time-breakdown", on="yes"),
        (OURS,),
        (Goal(rates.EXTRA_COST, own(rates.EXTRA_COST), most=2),),
    ),
    "history": Cell(
        "The same, with `history` in Redis and without",
        partial(rates.cost_of_setting, flag="--task-history", on="24h"),
        (OURS,),
        (Goal(rates.EXTRA_COST, own(rates.EXTRA_COST), most=5),),
    ),
    "metrics": Cell(
        "`/metrics` scraped every 15 seconds, with 200 task names in use",
        scraping.scraped,
        (MANY_TASKS,),
        (Goal(scraping.COST, read(MANY_TASKS, scraping.COST), most=1),),
        note="The supervisor's share of the CPU time with a scrape each second and without; the first column is a "
        "fifteenth of the difference.",
    ),
    "send": Cell(
        "`apply_async` from 50 greenlets; only greenworker waits for publisher confirms",
        partial(rates.sent_tasks, way="calls"),
        (OURS, "celery", SENDERS_FLOOR),
        beats("celery", "Celery's client", 3, SENDERS_FLOOR),
    ),
    "send-unread": Cell(
        "The same `apply_async`, without a consumer",
        partial(rates.sent_tasks, way="calls", emptied=False),
        (OURS, "celery", SENDERS_FLOOR),
        beats("celery", "Celery's client", 3, SENDERS_FLOOR),
    ),
    "send-redis": Cell(
        "Single calls of a sender on Redis",
        senders.calls,
        (SENDER, "celery", "dramatiq", "taskiq", "arq"),
        (Goal("times the CPU time of dramatiq", ratio(SENDER, "dramatiq", senders.CALL_CPU), most=1),),
        note="Taskiq's client makes 500 calls at a time. Each start includes the imports of the benchmark's app.",
    ),
    "bulk-redis": Cell(
        f"{senders.CALLS_IN_BULK:,} calls in one `bulk` on Redis",
        partial(senders.calls, count=senders.CALLS_IN_BULK),
        (BULK_SENDER, "ardiq"),
        (Goal("times the CPU time of ArdiQ", ratio(BULK_SENDER, "ardiq", senders.CALL_CPU), most=2.5),),
    ),
    "bulk": Cell(
        "`bulk` of 1,000 confirmed calls, against Celery's `apply_async` from 50 greenlets",
        partial(rates.sent_tasks, way="bulk"),
        (OURS, "celery", SENDERS_FLOOR),
        beats("celery", "Celery's client", 5, SENDERS_FLOOR),
    ),
    "bulk-unread": Cell(
        "The same `bulk`, without a consumer",
        partial(rates.sent_tasks, way="bulk", emptied=False),
        (OURS, "celery", SENDERS_FLOOR),
        beats("celery", "Celery's client", 5, SENDERS_FLOOR),
    ),
    "memory": Cell(
        "Memory per sleeping task (kB), by concurrency",
        partial(memory.by_tasks, counts=(1_000, 10_000)),
        (*GREEN_POOLS, "bare greenlets"),
        (Goal("times a bare greenlet, 10,000 at once", dearer_than("bare greenlets", "10,000"), most=1.3),),
        once=True,
    ),
    "memory-100k": Cell(
        "100,000 sleeping tasks in one process",
        partial(memory.in_all, count=100_000),
        (OURS,),
        (Goal("MB in all", own(memory.IN_ALL), most=1_200),),
        once=True,
    ),
    "idle": Cell(
        "An idle worker",
        waiting.idle,
        (OURS, "celery (default flags)", "dramatiq (default middleware)"),
        (
            Goal("% of a core", own(waiting.IDLE_CPU), most=0.2),
            Goal("messages in 10 s", own(waiting.MESSAGES), most=1),
        ),
        once=True,
    ),
    "fleet": Cell(
        "Redis commands for ten tasks a second, by the number of idle workers",
        partial(fleet.commands, sizes=(2, 40)),
        (OURS, "celery"),
        (
            Goal(
                "times as many at 40 nodes as at 2",
                lambda medians: medians[OURS][fleet.per_task(40)] / medians[OURS][fleet.per_task(2)],
                most=1.5,
            ),
        ),
        once=True,
        shown=(fleet.per_task(2), fleet.per_task(40), fleet.IDLE),
        note="Commands inside scripts count, and so does what idle workers send meanwhile. greenworker has its "
        "defaults; Celery runs without heartbeats and gossip.",
    ),
    "scale-out": Cell(
        "Up to four workers and a backlog of exports",
        scale_out.all_rows,
        (TWO_CHILDREN, PREFORK_2),
        [Goal(f"times Celery's {unit}", ratio(TWO_CHILDREN, PREFORK_2, unit), most=1.1) for unit in scale_out.UNITS],
        once=True,
        tall=True,
        shown=scale_out.UNITS,
        note="The exports sleep in child processes. The broker is Redis, unless a row names another. The autoscaler "
        "reads the queue's length every three seconds.",
    ),
    "latency": Cell(
        "Latency from the call to the task's start, on an idle worker, RabbitMQ",
        waiting.latency,
        (OURS, "celery", "dramatiq", LATENCY_FLOOR),
        (
            Goal("ms (median)", own(waiting.P50), most=1.5, bound=read(LATENCY_FLOOR, waiting.P50)),
            Goal("ms (p99)", own(waiting.P99), most=5, bound=read(LATENCY_FLOOR, waiting.P99)),
        ),
        note="The client, which is the contender's own, shares the worker's processors.",
    ),
    "latency-embedded": Cell(
        "The same on the embedded broker",
        partial(waiting.latency, broker="embedded"),
        (OURS,),
        (Goal("ms (median)", own(waiting.P50), most=5), Goal("ms (p99)", own(waiting.P99), most=15)),
    ),
    "latency-same-rate": Cell(
        "Latency from publishing to the task's start, at half of Celery's maximum throughput",
        partial(waiting.latency_at_half_load, of="celery"),
        (OURS, "celery"),
        (Goal("times the median of Celery", ratio(OURS, "celery", waiting.P50), most=1),),
        note="Messages are not persistent, or they would wait for RabbitMQ's disk.",
    ),
    "latency-loaded": Cell(
        "The same at half of greenworker's maximum throughput",
        waiting.latency_at_half_load,
        (OURS,),
        (Goal("ms (p99)", own(waiting.P99), most=20),),
    ),
    "postgresql": Cell(
        "Empty tasks on PostgreSQL",
        postgresql.empty_tasks,
        (ON_POSTGRESQL, *POSTGRESQL_PEERS),
        tuple(
            Goal(f"times the CPU time of {peer}", ratio(ON_POSTGRESQL, peer, postgresql.TOTAL_CPU), most=most)
            for peer, most in POSTGRESQL_PEERS.items()
        ),
        shown=(TASKS, postgresql.WORKER_CPU, postgresql.SERVER_CPU),
        note="The server runs with fsync off. The others keep a record of each task, and greenworker does not.",
    ),
    "postgresql-latency": Cell(
        "From sending a task to an idle worker until it starts, on PostgreSQL",
        postgresql.latency,
        (ON_POSTGRESQL,),
        (Goal(postgresql.P50, read(ON_POSTGRESQL, postgresql.P50), most=10),),
    ),
    "postgresql-claims": Cell(
        "One call that acks and claims 100 messages on PostgreSQL",
        postgresql.claims,
        (ON_POSTGRESQL,),
        (Goal("times as long behind a million", slowdown_of_claims, most=2),),
        shown=(postgresql.SHORT, postgresql.BACKLOG, postgresql.DELAYED, postgresql.SNAPSHOT),
        once=True,
    ),
    "async-redis": coroutines_cell(
        "Redis",
        ("ardiq", ASYNC_FLOOR),
        against_ardiq("times ArdiQ's CPU time, empty", coroutines.EMPTY_CPU, 0.5),
        against_ardiq("times its CPU time, sleeping", coroutines.SLEEPER_CPU, 0.7),
        against_ardiq("times its peak memory", coroutines.PEAK, 1.5),
        Goal(coroutines.AT_FIRST_TASK, read(ASYNC_DEF, coroutines.AT_FIRST_TASK), most=60),
    ),
    "async-rabbitmq": coroutines_cell("RabbitMQ", ("repid",), note="Repid needs RabbitMQ 4."),
    "streams-requests": streams_cell("requests", "stream_requests", (STREAMING_GEVENT, STREAMING_THREADS), 1.0),
    "streams-run": streams_cell("`asyncio.run` and httpx", "stream_asyncio_run", (STREAMING_THREADS,), 1.0),
    "streams-async": streams_cell("`async def` and httpx", "stream_async", ("arq", "taskiq"), 1.1),
    "start": Cell(
        "Startup, until the first task has finished",
        waiting.start,
        (OURS, *RABBITMQ_PEERS),
        (Goal("seconds", own(waiting.SECONDS), most=0.6),),
    ),
    "backlog": Cell(
        "CPU time of a task (µs), by queue length, RabbitMQ",
        partial(rates.by_backlog, backlogs=(1_000, 10_000, 100_000, 1_000_000)),
        (OURS,),
        (Goal("times the least", spread, most=1.15),),
        note="Messages are not persistent: RabbitMQ takes those twice as fast, and can so keep the queue full.",
    ),
    "slots": Cell(
        "CPU time of a task (µs), by concurrency, RabbitMQ",
        partial(rates.by_slots, slots=(10, 100, 1_000, 10_000)),
        (OURS, "celery"),
        once=True,
        note="Each task waits 0.1 ms for each slot that there is, so that all slots are in use.",
    ),
}
