"""Calls libpq directly to cancel a query. Both psycopg drivers hold the GIL until the server answers that request."""

from __future__ import annotations

import ctypes
from collections.abc import Callable

ERROR_BYTES = 256


def prepare_cancel(extension: str, pgconn_ptr: int) -> Callable[[], None] | None:
    """Return a function that sends the request. Call it once, in a native thread. It may outlive the connection.

    ``extension`` is the file of the driver's C module. Return None if libpq is linked statically into it.
    """
    libpq = ctypes.CDLL(extension)
    if not hasattr(libpq, "PQcancel"):
        return None
    libpq.PQgetCancel.restype = ctypes.c_void_p
    request = ctypes.c_void_p(libpq.PQgetCancel(ctypes.c_void_p(pgconn_ptr)))

    def send() -> None:
        libpq.PQcancel(request, ctypes.create_string_buffer(ERROR_BYTES), ERROR_BYTES)
        libpq.PQfreeCancel(request)

    return send
