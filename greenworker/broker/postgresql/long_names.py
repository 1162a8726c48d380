"""Names that are too long for an index, whose entries hold 2,704 bytes, are stored as digests."""

from __future__ import annotations

from greenworker.broker.postgresql.values import to_parameter

MAX_BYTES = 2_600  # with escapes; it leaves room for a prefix and for short columns
PAIRED_BYTES = MAX_BYTES // 2  # for an index of two names
DIGEST_PREFIX = "greenworker-sha256:"


def index_key(name: str, max_bytes: int = MAX_BYTES) -> str:
    """Return ``name``, or its digest if it takes more than ``max_bytes``."""
    if len(name) * 12 <= max_bytes or len(str(to_parameter(name))) <= max_bytes:  # the longest escape has 12 bytes
        return name
    import hashlib  # imported lazily, as in broker/limits/notation

    return DIGEST_PREFIX + hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()


def paired_key(name: str) -> str:
    """Like ``index_key``, for a name that shares an index with another."""
    return index_key(name, PAIRED_BYTES)
