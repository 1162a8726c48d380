"""Turns on grpcio's support for gevent. It has none for eventlet, and none in ``grpc.aio``."""

from __future__ import annotations

from typing import Any, NoReturn

from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.integrations.drivers.threads import DriverThreads

MAX_THREADS = 10_000
GEVENT_MODE = ("g_gevent_activated", "async_callback_func")  # what ``init_gevent`` sets, and each call reads


def install(threads: DriverThreads) -> None:
    """Call ``init_gevent``, which must precede the first channel."""
    from grpc._cython import cygrpc

    if threads.backend.name == "gevent":
        from grpc.experimental.gevent import init_gevent

        plain = {name: getattr(cygrpc, name) for name in GEVENT_MODE}
        init_gevent()
        _leave_gevent_mode_to_project(cygrpc, plain, threads)
        # Each call waits in a thread of this pool. With its default of 10, 200 slow calls delayed a fast one by 2 s.
        pool = threads.backend.hub().threadpool
        pool.maxsize = max(pool.maxsize, MAX_THREADS)
    cygrpc.AioChannel = cygrpc.AioServer = _refuse_aio


def _leave_gevent_mode_to_project(cygrpc: Any, plain: dict[str, Any], threads: DriverThreads) -> None:
    """Restore the ``plain`` values if calls must block as in Celery, unless the project has called ``init_gevent``.

    Turning the mode on later instead would hang a project that waits for a channel while it is imported.
    """
    own_group = cygrpc.g_gevent_pool  # each call of ``init_gevent`` makes a new one

    def restore() -> None:
        if cygrpc.g_gevent_pool is own_group:
            vars(cygrpc).update(plain)

    AS_IN_CELERY.when_set(restore)
    threads.block_as_in_celery(lambda: not cygrpc.g_gevent_activated)


def _refuse_aio(*args: Any, **kwargs: Any) -> NoReturn:
    """Its polling thread would be green, and block the process forever in C."""
    raise RuntimeError(
        "grpc.aio cannot run in green threads: use grpc's synchronous client, or give this task isolation = process "
        "and create the channel inside it"
    )
