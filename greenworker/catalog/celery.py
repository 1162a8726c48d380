"""The rows for Celery. ``celery_compat/versions`` checks the first two."""

from greenworker.catalog.brokers import KOMBU
from greenworker.catalog.rows import Kind, Row, Versions

CELERY = Versions("celery", "5.3", "5.7")

ROWS = (
    Row(
        name="celery",
        kind=Kind.REQUIRED,
        change="The worker reads a project's tasks and settings, and keeps `celery.worker.state` up to date.",
        reason="Celery has no interface for another worker.",
        loss="The worker cannot serve a Celery project",
        code="celery_compat",
        tested=CELERY,
        patches={"celery.worker.state": "active_requests revoked"},
        private_names={
            "celery.app.autoretry:add_autoretry_behaviour": "_orig_run",
            "celery.app.base:Celery()": "_local _tasks",
            "celery.app.task:Task": "_get_exec_options",
            "celery.app.utils:Settings()": "_keys",
            "celery.worker.request:Request": "_announce_revoked",
        },
        unchecked_names={
            "celery.beat:Scheduler": "_do_sync",
            "celery.worker.request:Request()": "_on_ack",
            "kombu:Connection": "_reraise_as_library_errors",
        },
    ),
    Row(
        name="celery_fast_path",
        kind=Kind.BUILT_IN,
        change="Tasks without hooks skip Celery's tracer, and all tasks share one result backend.",
        reason="The tracer and a backend for each thread cost more than a short task does.",
        loss="Tasks use Celery's own tracer and result backend, which are slower and do not wait out an outage",
        code="celery_compat",
        tested=CELERY,
        patches={"celery._state": "_task_stack", "celery.app.trace": "build_tracer"},
        private_names={
            "celery._state": "_task_stack",
            "celery.app.base:Celery()": "_backend_cache",
            "celery.app.task:Context": "_protected",
            "celery.app.trace": "_signal_internal_error",
            "celery.backends.base:BaseKeyValueStoreBackend": "_get_task_meta_for _store_result",
            "celery.utils.threads": "_LocalStack",
            "celery.utils.threads:_LocalStack()": "_local",
        },
        unchecked_names={"celery.backends.database:DatabaseBackend": "_create_tables"},
    ),
    Row(
        name="celery_redis_results",
        kind=Kind.REQUIRED,
        change="The shared Redis backend stores a result in one round trip, and has one connection for all waits.",
        reason="Celery reads before it writes, and subscribes in each thread.",
        loss="The worker cannot store a Celery project's results in Redis",
        code="celery_compat/results",
        tested=CELERY,
        private_names={"celery.backends.redis:RedisBackend": "_create_client _get_pool _set"},
    ),
    Row(
        name="celery_speedups",
        kind=Kind.BUILT_IN,
        change="Settings are looked up without exceptions, and the Django fixup leaves closing to the worker.",
        reason="Celery tries each spelling in each source, and closes connections around every task.",
        loss="Sending a task and running a short one take more CPU time",
        code="celery_compat/speedups.py",
        tested=CELERY,
    ),
    Row(
        name="celery_tasks",
        kind=Kind.BUILT_IN,
        change="A project's task objects get wrappers, and each run reads back its own attributes.",
        reason="Celery relies on the process for time limits, and has one object for all runs.",
        loss="Limits interrupt Celery's own code, and runs overwrite each other's attributes",
        code="celery_compat/tasks.py celery_compat/watched_runs.py isolation/repairs/task_attributes.py",
        tested=CELERY,
    ),
    Row(
        name="celery_pools",
        kind=Kind.BUILT_IN,
        change="Any number of tasks can share the pools of connections and producers.",
        reason="`app.control` holds one connection while it waits for a second.",
        upstream=("https://github.com/celery/celery/pull/10174",),
        loss="Ten tasks that send commands at once wait for each other for ever",
        code="celery_compat/broker_pools.py",
        tested=KOMBU,
        patches={"kombu.connection:ConnectionPool": "acquire release", "kombu.pools:ProducerPool": "acquire release"},
    ),
)
