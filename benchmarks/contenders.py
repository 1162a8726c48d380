"""Everything that is measured: the command that runs its worker, and the client that sends its tasks.

Each has its fastest documented flags. Where what it does by default is slower, that is a row of its own.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.environments import CONDA, OWN, WITH_LANGGRAPH, WITH_OPENAI

GREEN = "python -m gevent.monkey --module"
GREENWORKER = "greenworker worker -A benchmarks.apps.greenworker:app -c {slots} -l WARNING"
CELERY = "celery -A benchmarks.apps.celery worker -P gevent -c {slots} -l WARNING"
MIXED = "greenworker worker -A benchmarks.apps.celery_mixed -l WARNING"
PLAIN_SHOP = "-A benchmarks.apps.shop.celery worker"
SHOP = f"{PLAIN_SHOP} -l INFO"
POOLED_SHOP = SHOP.replace("shop.celery", "shop.pooled")
# Older commits, with which ``--pairs`` compares, do not know --thread-safe.
GREEN_SHOP = f"greenworker {SHOP} --isolation green --worker-share-database-connections yes"
GREEN_SLOTS = 200  # enough to fill two cores with tasks that compute for 2 ms and wait for 200 ms
SQLALCHEMY = "-A benchmarks.apps.celery_sqlalchemy worker -c 2"
WORKFLOWS = "-A benchmarks.apps.celery_workflows worker -P gevent"
WORKFLOW_SLOTS = (4, 50)
EXPORTS = "-A benchmarks.apps.celery_exports worker"
ASSISTANT = "-A benchmarks.apps.assistant worker"
GRAPH = "-A benchmarks.apps.graph worker"
ALONE = "--without-gossip --without-mingle --without-heartbeat"
DRAMATIQ = "dramatiq-gevent -p 1 -t {slots}"
TASKIQ = "taskiq worker benchmarks.apps.taskiq:broker --workers 1 --max-async-tasks {slots} --no-parse"


@dataclass(frozen=True, slots=True)
class Contender:
    """``command`` runs in the environment of that name (environments.py), in the repository's folder.

    ``app`` is the file of benchmarks/apps whose ``send`` is its client. Where ``takes_celerys`` messages, queues are
    filled with copies of Celery's instead, which is faster. ``tasks`` is how many it is measured with, which takes it
    about four seconds: at first, memory grows, and in some contenders each slot makes a connection.
    ``events`` are the flags that turn task events on.
    ``package`` is the one whose version is told, where it is not named as the environment.
    ``processes``: how many its command says; then it may use all processors, also those of the brokers.
    ``all_processors``: it may use them although its command says no such number.
    ``is_baseline``: it runs a cell's simpler task, which shows the most that the others could reach.
    ``client`` and ``slots``: the HTTP client of its task (work_fan_out.py) and its concurrency, in ``fan-out``.
    """

    environment: str
    command: str
    app: str = ""
    takes_celerys: bool = False
    tasks: int = 10_000
    events: str = ""
    package: str = ""
    processes: int = 0
    all_processors: bool = False
    is_baseline: bool = False
    client: str = ""
    slots: int = 0

    def with_events(self) -> Contender:
        """The same with task events, if it has flags for them."""
        return replace(self, command=f"{self.command} {self.events}".rstrip())

    def on_conda(self) -> Contender:
        """The same on conda-forge's Python."""
        return replace(self, environment=f"{self.environment}{CONDA}", package=self.package or self.environment)


_GREENWORKER = Contender(
    environment="greenworker",
    command=GREENWORKER,
    app="greenworker",
    takes_celerys=True,
    tasks=100_000,
    events="-E",
)
_LEAN = replace(_GREENWORKER, environment="greenworker-lean", package="greenworker", tasks=40_000)
_CELERY = Contender(
    environment="celery",
    command=f"{CELERY} {ALONE}",
    app="celery",
    takes_celerys=True,
    # With gevent, it else waits 0.1 s after each message for heartbeats on the connection that carries events.
    events="-E broker.heartbeat=0",
)
_SHOP = Contender("greenworker", f"{GREEN_SHOP} -c {GREEN_SLOTS}", all_processors=True)
# Without the test tools of .venv, of which httpcore and redis-py would import trio and OpenTelemetry
_LEAN_SHOP = replace(_SHOP, environment="greenworker-lean", package="greenworker")
# PostgreSQL would refuse a hundred connections.
SHOP_POOLS = {"prefork": (1, 2, 32, 48, 64, 90), "threads": (64,), "gevent": (90,)}
FAN_OUT = "-A benchmarks.apps.celery_fan_out worker -c {slots} -l WARNING"
_DELIVERING = replace(_LEAN_SHOP, command=f"greenworker {FAN_OUT} --thread-safe", takes_celerys=True)
REUSING = "greenworker with `reuse_connections`"
LIMITING = "greenworker with `[host *]`"
BARE_POOL = "a bare gevent pool"
FAN_OUT_WORKERS = {
    "greenworker": _DELIVERING,
    REUSING: replace(_DELIVERING, command=f"{_DELIVERING.command} --worker-reuse-connections yes"),
    LIMITING: replace(_DELIVERING, command=f"{_DELIVERING.command} -C benchmarks/apps/hosts.ini"),
    "celery": Contender("celery-django", f"celery {FAN_OUT} -P gevent {ALONE}", takes_celerys=True, package="celery"),
    BARE_POOL: replace(_DELIVERING, command=f"{GREEN} benchmarks.apps.pool_fan_out", package="gevent"),
    "dramatiq": Contender("dramatiq", f"{DRAMATIQ} benchmarks.apps.dramatiq_fan_out", app="dramatiq_fan_out"),
    "taskiq": Contender(
        "taskiq", f"{TASKIQ.replace('apps.taskiq', 'apps.taskiq_fan_out')} --log-level WARNING", app="taskiq_fan_out"
    ),
}
# Benchmark -> HTTP client -> worker -> concurrency. Each was chosen by short runs: it keeps the core busy, and a
# larger one only opens more connections.
FAN_OUT_SLOTS = {
    "fan-out": {
        "requests.post": {"greenworker": 120, REUSING: 600, "celery": 45},
        "httpx.post": {"greenworker": 120, REUSING: 600},
        "httpx.Client": {"greenworker": 200, REUSING: 600},
        "httpx.Client()": {"greenworker": 200},
        "requests.Session": {"greenworker": 600, "celery": 300, "dramatiq": 500},
        "urllib3.PoolManager": {
            "greenworker": 1_000,
            LIMITING: 1_000,
            "celery": 400,
            "dramatiq": 1_100,
            BARE_POOL: 1_000,
        },
        "geventhttpclient": {"greenworker": 1_300, LIMITING: 1_300, "dramatiq": 1_300},
        "aiohttp": {"taskiq": 1_300},
    },
    "fan-out-one-host": {
        "requests.post": {REUSING: 400},
        "httpx.Client": {"greenworker": 200, REUSING: 400},
        "httpx.Client()": {"greenworker": 200},
        "requests.Session": {"greenworker": 400},
    },
    "fan-out-hosts": {
        "requests.post": {"greenworker": 225, REUSING: 225, "celery": 80},
        "urllib3.PoolManager": {"greenworker": 1_050, "celery": 600},
        "geventhttpclient": {"greenworker": 1_350, "dramatiq": 1_350},
        "aiohttp": {"taskiq": 1_350},
    },
    "fan-out-5000": {
        "urllib3.PoolManager": {"greenworker": 5_000, "celery": 5_000},
        "aiohttp": {"greenworker": 5_000, "taskiq": 5_000},
    },
}


def fan_out_contenders(cell: str) -> dict[str, Contender]:
    """The contenders of a cell in FAN_OUT_SLOTS, by their names."""
    contenders = {}
    for client, workers in FAN_OUT_SLOTS[cell].items():
        for worker, slots in workers.items():
            contender = FAN_OUT_WORKERS[worker]
            command = contender.command.format(slots=slots)
            contenders[f"{worker} ({client}, {slots})"] = replace(
                contender, command=command, client=client, slots=slots
            )
    return contenders


CONTENDERS = {
    **{name: each for cell in FAN_OUT_SLOTS for name, each in fan_out_contenders(cell).items()},
    "greenworker (Django)": _SHOP,
    "greenworker (Django, all cores)": replace(_SHOP, command=f"{_SHOP.command} --processes auto"),
    "greenworker (Django, 32)": replace(_SHOP, command=f"{GREEN_SHOP} -c 32"),
    "greenworker (Django, always)": replace(
        _SHOP, command=_SHOP.command.replace("connections yes", "connections always")
    ),
    "greenworker (Django, only ORM)": replace(_SHOP, is_baseline=True),
    "greenworker (Django, idle)": replace(_LEAN_SHOP, command=f"greenworker {SHOP} -c 1"),
    "greenworker (Django, green)": _LEAN_SHOP,
    "greenworker (shop, no flags)": replace(_LEAN_SHOP, command=f"greenworker {PLAIN_SHOP}"),
    "celery (shop, no flags)": Contender(
        "celery-django", f"celery {PLAIN_SHOP}", package="celery", all_processors=True
    ),
    "greenworker (--processes 8, green)": replace(_LEAN_SHOP, command=f"{_SHOP.command} --processes 8"),
    "greenworker (--processes 8, tasks in children)": replace(
        _LEAN_SHOP, command=f"greenworker {SHOP} --processes 8 -c 8"
    ),
    "celery (-c 8)": Contender("celery-django", f"celery {SHOP} -c 8", package="celery", processes=8),
    "greenworker (named workers)": replace(
        _LEAN_SHOP,
        command="greenworker worker -A benchmarks.apps.shop.large -C benchmarks/apps/shop/workers.ini -l INFO",
    ),
    **{
        f"celery ({mode} workers)": Contender(
            "celery-django", f"python -m benchmarks.apps.celery_set {mode}", package="celery", all_processors=True
        )
        for mode in ("separate", "forked")
    },
    "greenworker (django.tasks)": Contender(
        "greenworker",
        "greenworker worker -A benchmarks.apps.native_django.settings -c 1000 -l WARNING",
        app="native_django.client",
        tasks=8_000,
    ),
    **{
        f"celery (Django, {pool}, {size})": Contender(
            "celery-django",
            f"celery {POOLED_SHOP if pool == 'gevent' else SHOP} -P {pool} -c {size} {ALONE}",
            package="celery",
            processes=size,
        )
        for pool, sizes in SHOP_POOLS.items()
        for size in sizes
    },
    "greenworker (--children 2)": Contender(
        "greenworker", f"greenworker {EXPORTS} --children 2 -c {GREEN_SLOTS}", all_processors=True
    ),
    "celery (-c 2)": Contender("celery", f"celery {EXPORTS} -c 2", processes=2),
    "celery (-P threads -c N)": Contender(WITH_OPENAI, f"celery {ASSISTANT} -P threads -c {{slots}}", package="celery"),
    "greenworker (--thread-safe -c N)": Contender(
        WITH_OPENAI, f"greenworker {ASSISTANT} --thread-safe -c {{slots}}", package="greenworker"
    ),
    "celery (LangGraph, -P threads)": Contender(
        WITH_LANGGRAPH, f"celery {GRAPH} -P threads -c {{slots}}", package="celery"
    ),
    "greenworker (LangGraph, --thread-safe)": Contender(
        WITH_LANGGRAPH, f"greenworker {GRAPH} --thread-safe -c {{slots}}", package="greenworker"
    ),
    "greenworker (SQLAlchemy, 2)": Contender("greenworker", f"greenworker {SQLALCHEMY} --thread-safe"),
    "celery (SQLAlchemy, 2)": Contender("greenworker", f"celery {SQLALCHEMY}", package="celery"),
    **{
        f"{worker} (workflows, {slots})": Contender("greenworker", f"{worker} {WORKFLOWS} -c {slots}", package=worker)
        for worker in ("greenworker", "celery")
        for slots in WORKFLOW_SLOTS
    },
    "greenworker": _GREENWORKER,
    "greenworker (eventlet)": replace(_GREENWORKER, command=f"{GREENWORKER} -P eventlet"),
    "greenworker (Celery project)": replace(
        _GREENWORKER,
        command=f"{GREENWORKER} --isolation green".replace("apps.greenworker:app", "apps.celery"),
        app="celery",
    ),
    "greenworker (fair)": replace(
        _GREENWORKER, command=f"{GREENWORKER} --thread-safe".replace("apps.greenworker:app", "apps.celery_customers")
    ),
    "greenworker (limits)": replace(
        _GREENWORKER,
        command=GREENWORKER.replace("greenworker:app", "greenworker_limited:app"),
        app="greenworker_limited",
    ),
    "greenworker (light tasks green)": Contender(
        "greenworker", f"{MIXED} -C benchmarks/apps/mixed.ini -c {GREEN_SLOTS}", all_processors=True
    ),
    "greenworker (green)": Contender("greenworker", f"{MIXED} --thread-safe -c {GREEN_SLOTS}", all_processors=True),
    "greenworker (green, 2 processes)": Contender(
        "greenworker", f"{MIXED} --thread-safe -c 32 --processes 2", all_processors=True
    ),
    "greenworker (4 children)": Contender(
        environment="greenworker",
        command="greenworker worker -A benchmarks.apps.celery --isolation process -c 4 -l WARNING",
        takes_celerys=True,
        processes=4,
    ),
    "greenworker (larger prefetch)": replace(_GREENWORKER, command=f"{GREENWORKER} --worker-prefetch-multiplier 8"),
    "greenworker (traced)": replace(
        _GREENWORKER, command=GREENWORKER.replace("apps.greenworker:", "apps.greenworker_traced:")
    ),
    "greenworker (200 names)": replace(
        _GREENWORKER, command=GREENWORKER.replace("apps.greenworker:", "apps.greenworker_many:")
    ),
    "greenworker (without -E)": replace(_GREENWORKER, events=""),
    "greenworker (1 process)": replace(_GREENWORKER, command=f"{GREENWORKER} --processes 1", processes=1),
    "greenworker (2 processes)": replace(_GREENWORKER, command=f"{GREENWORKER} --processes 2", processes=2),
    "greenworker (def)": _LEAN,
    "greenworker (async def)": replace(
        _LEAN, command=GREENWORKER.replace("apps.greenworker:", "apps.greenworker_async:")
    ),
    "greenworker (streams)": Contender(
        "greenworker-lean",
        GREENWORKER.replace("apps.greenworker:", "apps.greenworker_streams:"),
        takes_celerys=True,
        package="greenworker",
    ),
    **{
        f"celery (streams, {pool})": Contender(
            "celery-django",
            f"celery -A benchmarks.apps.celery_streams worker -P {pool} -c {{slots}} -l WARNING {ALONE}",
            takes_celerys=True,
            package="celery",
        )
        for pool in ("gevent", "threads")
    },
    "celery": _CELERY,
    "celery (shared backend)": replace(_CELERY, command=_CELERY.command.replace("apps.celery", "apps.celery_shared")),
    "celery (eventlet, shared backend)": replace(
        _CELERY,
        environment="celery-eventlet",
        command=_CELERY.command.replace("apps.celery", "apps.celery_shared").replace("gevent", "eventlet"),
        package="celery",
    ),
    "celery (default flags)": Contender(environment="celery", command=CELERY, app="celery", takes_celerys=True),
    "celery (prefork, 4)": Contender(
        environment="celery",
        command=f"celery -A benchmarks.apps.celery worker -P prefork -c 4 -l WARNING {ALONE}",
        takes_celerys=True,
        processes=4,
    ),
    "celery (prefork, 32)": Contender(
        environment="celery",
        command=f"celery -A benchmarks.apps.celery_mixed worker -P prefork -c 32 -l WARNING {ALONE}",
        processes=32,
    ),
    "dramatiq": Contender(
        environment="dramatiq",
        command=f"{DRAMATIQ} benchmarks.apps.dramatiq:without_middleware",
        app="dramatiq",
        tasks=25_000,
    ),
    "dramatiq (default middleware)": Contender(
        environment="dramatiq",
        command=f"{DRAMATIQ} benchmarks.apps.dramatiq:with_middleware",
        app="dramatiq",
        tasks=25_000,
    ),
    "taskiq": Contender(environment="taskiq", command=f"{TASKIQ} --log-level WARNING", app="taskiq", tasks=10_000),
    "ardiq": Contender("ardiq", "ardiq run benchmarks.apps.ardiq:app --quiet", app="ardiq", tasks=30_000),
    "repid": Contender("repid", "python -m benchmarks.apps.repid", app="repid", tasks=20_000),
    "arq": Contender(environment="arq", command="arq benchmarks.apps.arq.WorkerSettings", app="arq", tasks=8_000),
    "huey": Contender(
        environment="huey",
        command="huey_consumer benchmarks.apps.huey.huey -k greenlet -w {slots} --quiet",
        app="huey",
        tasks=10_000,
    ),
    "rq": Contender(
        environment="rq",
        command="rq worker --url {broker} --worker-class rq.SimpleWorker --quiet",
        app="rq",
        tasks=300,
    ),
    "saq": Contender(environment="saq", command="saq benchmarks.apps.saq.settings --quiet", app="saq", tasks=10_000),
    "greenworker (sender)": replace(_GREENWORKER, environment="greenworker-lean", package="greenworker"),
    "greenworker (bulk)": replace(_LEAN, app="greenworker_bulk"),
    "greenworker (PostgreSQL)": replace(_GREENWORKER, app="greenworker_bulk", tasks=50_000),
    "pgqueuer": Contender(
        "pgqueuer",
        "python -m benchmarks.apps.pgqueuer",
        app="pgqueuer",
        tasks=50_000,
    ),
    "procrastinate": Contender(
        "procrastinate",
        "procrastinate --log-level warning --app benchmarks.apps.procrastinate.app worker --concurrency 20",
        app="procrastinate",
        tasks=2_000,
    ),
    "django-tasks-db": Contender(
        "django-tasks-db",
        "django-admin db_worker --settings benchmarks.apps.django_tasks_db --no-reload --no-startup-delay -v 0",
        app="django_tasks_db",
        tasks=1_000,
    ),
    "bare kombu consumer": Contender(
        environment="greenworker",
        command=f"{GREEN} benchmarks.apps.kombu",
        takes_celerys=True,
        tasks=25_000,
        package="kombu",
    ),
    "floor (RabbitMQ)": Contender(
        environment="greenworker",
        command="python -m benchmarks.apps.amqp_floor",
        takes_celerys=True,
        tasks=100_000,
        package="amqp",
    ),
    "floor (RabbitMQ, sending)": Contender(
        environment="greenworker", command="", app="publish_floor", takes_celerys=True, package="amqp"
    ),
    "floor (RabbitMQ, latency)": Contender(
        environment="greenworker",
        command="python -m benchmarks.apps.latency_floor",
        app="latency_floor",
        package="amqp",
    ),
    "floor (Redis)": Contender(
        environment="greenworker",
        command=f"{GREEN} benchmarks.apps.redis_floor",
        takes_celerys=True,
        tasks=100_000,
        package="redis",
    ),
    "a bare loop with green threads": Contender(
        environment="greenworker-lean",
        command=f"{GREEN} benchmarks.apps.async_floor",
        takes_celerys=True,
        tasks=60_000,
        package="gevent",
    ),
    "bare greenlets": Contender(
        environment="greenworker", command=f"{GREEN} benchmarks.apps.greenlets", takes_celerys=True, package="gevent"
    ),
}


def find(name: str) -> Contender:
    """The contender of that name; ``greenworker@COMMIT`` is greenworker as it was at that commit."""
    now, at, commit = name.partition("@")
    return replace(CONTENDERS[now], environment=f"{OWN}@{commit}", package=OWN) if at else CONTENDERS[now]
