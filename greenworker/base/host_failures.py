"""Recognizes the errors for which a remote host is to blame, without importing any client.

Rule: only a root cause is listed, never a wrapper such as ``requests.ConnectionError``. That also wraps what green
threads can cause: a socket that another task has closed, too many open files, or a full pool.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable

NOT_RESOLVED = "name not resolved"
UNREACHABLE = "unreachable"
BAD_CERTIFICATE = "bad certificate"
REDIRECT_LOOP = "redirect loop"
BAD_CONTENT = "invalid content"
CLOSED = "connection closed"
TLS_FAILURE = "TLS failure"
INTERRUPTED = "interrupted"  # by a time limit, or by the task, before the answer
# The others can also come from a socket that tasks share, unless a call has been seen to fail.
CERTAIN = frozenset({NOT_RESOLVED, UNREACHABLE, BAD_CERTIFICATE, REDIRECT_LOOP, BAD_CONTENT})

_CLASS_NAMES = {
    NOT_RESOLVED: "gaierror DNSError",
    UNREACHABLE: "ConnectionRefusedError",
    BAD_CERTIFICATE: "SSLCertVerificationError CertificateError ServerFingerprintMismatch",
    REDIRECT_LOOP: "TooManyRedirects",
    BAD_CONTENT: "ContentDecodingError DecodingError ContentTypeError",
    CLOSED: "ConnectionResetError BrokenPipeError SSLEOFError ServerDisconnectedError EndOfStream",
    "invalid response": "BadStatusLine LineTooLong UnknownProtocol RemoteProtocolError HttpProcessingError",
}
_FAILURES = {name: failure for failure, names in _CLASS_NAMES.items() for name in names.split()}
_NO_ROUTE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN})
_SHARED_TLS = ("BAD_RECORD_MAC", "BAD_LENGTH", "BAD_WRITE_RETRY")  # OpenSSL's reasons if two tasks use one connection


def host_failure(errors: Iterable[BaseException]) -> str:
    """Return how a host has failed according to an error and its causes, or an empty string."""
    for error in errors:
        if type(error).__name__ == "RemoteProtocolError" and "disconnected" in str(error):  # httpx has one class
            return CLOSED
        for kind in type(error).__mro__:
            if kind.__name__ in _FAILURES:
                return _FAILURES[kind.__name__]
        if isinstance(error, OSError) and error.errno in _NO_ROUTE:
            return UNREACHABLE
        if (type(error).__module__, type(error).__name__) == ("ssl", "SSLError"):
            return "" if any(reason in str(error) for reason in _SHARED_TLS) else TLS_FAILURE
    return ""
