"""Corrects the green ``ssl`` modules where they behave differently from the standard library's."""

from __future__ import annotations

import _ssl
import functools
import ssl
from types import FunctionType
from typing import Any


def patch_tls() -> None:
    """Call this after gevent has patched ``ssl``."""
    from gevent.monkey import get_original

    # gevent's version has no timeout and does not name the host, so a shared server sends another site's certificate.
    # The original is cooperative, since it uses the patched classes.
    ssl.get_server_certificate = get_original("ssl", "get_server_certificate")

    green_socket: Any = ssl.SSLSocket
    send = green_socket.send

    @functools.wraps(send)
    def send_or_raise(self: Any, data: Any, *args: Any, **kwargs: Any) -> int:
        # gevent returns 0 if a non-blocking socket is full. A loop that sends until the exception would never yield.
        sent: int = send(self, data, *args, **kwargs)
        if not sent and len(data) and self.gettimeout() == 0:
            raise ssl.SSLWantWriteError(ssl.SSL_ERROR_WANT_WRITE, "The operation did not complete (write)")
        return sent

    green_socket.send = send_or_raise
    green_read = green_socket.read

    def read(self: Any, len: int = 1024, buffer: Any = None, *, nbytes: int | None = None) -> Any:
        return green_read(self, len if nbytes is None else nbytes, buffer)  # the last is gevent's name for ``len``

    green_socket.read = read


def patch_handshake() -> None:
    """Give ``do_handshake`` its ``block`` parameter, which gevent and eventlet lack, and truststore passes."""
    green_socket: Any = ssl.SSLSocket
    original = green_socket.do_handshake

    def do_handshake(self: Any, block: bool = False) -> None:
        if not block or self.gettimeout() != 0:
            original(self)
            return
        self.setblocking(True)
        try:
            original(self)
        finally:
            self.setblocking(False)

    green_socket.do_handshake = do_handshake


def pin_context_setters() -> None:
    """Keep the setters of the standard SSLContext from recursing if a project replaces that class. Children keep this.

    They call ``super(SSLContext, SSLContext)``, by the module's name. A project avoids them by copying the properties
    of ``SSLContext.__base__``. But the base of the green class is the standard one, and not the one in C.
    """
    standard = next(each for each in ssl.SSLContext.__mro__ if each.__base__ is _ssl._SSLContext)
    namespace = {**vars(ssl), "SSLContext": standard}
    for name, member in list(vars(standard).items()):
        setter = getattr(member, "fset", None)
        if isinstance(setter, FunctionType) and "SSLContext" in setter.__code__.co_names:
            pinned = FunctionType(setter.__code__, namespace, closure=setter.__closure__)
            setattr(standard, name, member.setter(pinned))
