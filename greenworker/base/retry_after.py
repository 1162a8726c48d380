"""The value of HTTP's Retry-After header (RFC 9110, section 10.2.3)."""

from __future__ import annotations

import math
from datetime import UTC
from email.utils import parsedate_to_datetime

MAX_RETRY_AFTER = 3_600.0  # seconds; the longest wait that a service can ask for, so that one bad header costs an hour


def parse_retry_after(value: object, now: float) -> float | None:
    """Return the seconds to wait from the epoch time ``now``, or None if ``value`` is missing, malformed or past."""
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    try:
        seconds = float(text)  # some services send a fraction
    except ValueError:
        try:
            date = parsedate_to_datetime(text)
        except (ValueError, OverflowError):  # neither a number nor a date
            return None
        if date.tzinfo is None:  # the asctime format names no zone, but all HTTP dates are in UTC
            date = date.replace(tzinfo=UTC)
        seconds = date.timestamp() - now
    return seconds if 0 < seconds < math.inf else None
