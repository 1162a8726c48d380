"""Turns on grpcio's support for gevent. It has none for eventlet, and none in ``grpc.aio``."""

from __future__ import annotations

from typing import Any, NoReturn

from greenworker.integrations.drivers.threads import DriverThreads

MAX_THREADS = 10_000


def install(threads: DriverThreads) -> None:
    """Call ``init_gevent``, which must precede the first channel."""
    from grpc._cython import cygrpc

    if threads.backend.name == "gevent":
        from grpc.experimental.gevent import init_gevent

        init_gevent()
        # Each call waits in a thread of this pool. With its default of 10, 200 slow calls delayed a fast one by 2 s.
        pool = threads.backend.hub().threadpool
        pool.maxsize = max(pool.maxsize, MAX_THREADS)
    cygrpc.AioChannel = cygrpc.AioServer = _refuse_aio


def _refuse_aio(*args: Any, **kwargs: Any) -> NoReturn:
    """Its polling thread would be green, and block the process forever in C."""
    raise RuntimeError(
        "grpc.aio cannot run in green threads: use grpc's synchronous client, or give this task isolation = process "
        "and create the channel inside it"
    )
