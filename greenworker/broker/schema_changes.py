"""Whether this process may create or upgrade the schema in PostgreSQL.

Commands that only look may not: a schema that an administrator's ``doctor`` had created would lock the project's role
out. The rule holds for the whole process, because kombu's transport and the stores' threads get only a URL.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from greenworker.errors import BrokerError


class NoSchemaError(BrokerError):
    """There is no schema yet, and so no worker either."""


class SchemaChanges:
    are_allowed = True

    @classmethod
    @contextlib.contextmanager
    def allowed_if(cls, condition: bool) -> Iterator[None]:
        before, cls.are_allowed = cls.are_allowed, condition
        try:
            yield
        finally:
            cls.are_allowed = before
