"""Tells the accounts of a service apart by the credentials in a request's headers.

Rule: a credential is hashed at once, and is never kept or logged. The hash means nothing outside this worker.

A credential in the query string, the body or a cookie is not seen. Neither is one that aiohttp takes from the URL, from
``.netrc`` or from a middleware.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from greenworker.base.observations import ACCOUNT_SALT

# Not Proxy-Authorization, which all accounts share, nor Idempotency-Key or X-CSRF-Token, which differ between calls.
CREDENTIAL_HEADER = re.compile(
    rb"(x-)?authorization|.*(api|auth|access|secret|subscription|private|server)[-_]?(key|token)", re.IGNORECASE
)


def account_of(headers: Iterable[tuple[object, object]], earlier: int = 0) -> int:
    """Return a 64-bit hash of the credentials in ``headers``, in whatever order, or 0 if there are none.

    ``earlier`` is the hash of the request's other headers.
    """
    account = earlier
    for name, value in headers:
        if CREDENTIAL_HEADER.fullmatch(_as_bytes(name)):
            account += hash(ACCOUNT_SALT + _as_bytes(value))  # SipHash, whose key a fork inherits
    return account % 2**64


def _as_bytes(value: object) -> bytes:
    if isinstance(value, bytes):
        return value
    return str(value).encode(errors="backslashreplace")
