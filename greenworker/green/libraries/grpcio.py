"""Turns on grpcio's support for gevent. It has none for eventlet."""

from __future__ import annotations

from greenworker.green.libraries.threads import DriverThreads

MAX_THREADS = 10_000


def install(threads: DriverThreads) -> None:
    """Call ``init_gevent``, which must precede the first channel."""
    if threads.backend.name == "gevent":
        from grpc.experimental.gevent import init_gevent

        init_gevent()
        # Each call waits in a thread of this pool. With its default of 10, 200 slow calls delayed a fast one by 2 s.
        pool = threads.backend.hub().threadpool
        pool.maxsize = max(pool.maxsize, MAX_THREADS)
