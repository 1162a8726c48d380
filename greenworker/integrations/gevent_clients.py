"""Makes a call of geventhttpclient fail under eventlet. It would wait in gevent's hub, and stop the worker for good."""

from __future__ import annotations

import sys
from functools import wraps
from typing import Any, NoReturn

from greenworker.integrations.drivers.threads import DriverThreads


def install(threads: DriverThreads) -> None:
    if threads.backend.name != "eventlet":
        return
    client_class = sys.modules["geventhttpclient.client"].HTTPClient

    @wraps(client_class.request)
    def request(*args: Any, **kwargs: Any) -> NoReturn:
        raise RuntimeError(
            "geventhttpclient needs the gevent pool, but this worker has -P eventlet. Use -P gevent or another HTTP "
            "client, or give the task isolation = process"
        )

    client_class.request = request
