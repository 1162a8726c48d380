"""The supported versions of Celery, and the private names of Celery that this package depends on.

This module is imported before the rest of the package, so it must load with any version of Celery.
"""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import celery

from greenworker.errors import AppError

OLDEST, NEWEST = (5, 3), (5, 7)  # the minor versions that the tests cover
SUPPORTED = "{}.{} to {}.{}".format(*OLDEST, *NEWEST)
INSTALL = "pip install 'celery=={}.{}.*'".format(*NEWEST)

REQUIRED_NAMES = ("celery.app.task:Task._get_exec_options", "celery.worker.request:Request._announce_revoked")
# Only the fast path and the shared result backend need these.
OPTIONAL_NAMES = (
    "celery._state:_task_stack",
    "celery.app.trace:_signal_internal_error",
    "celery.backends.base:BaseKeyValueStoreBackend._get_task_meta_for",
    "celery.backends.base:BaseKeyValueStoreBackend._store_result",
    "celery.utils.threads:_LocalStack",
)


@contextmanager
def importing_celery_compat(app: Any) -> Iterator[None]:
    """Wrap the import of this package for the Celery app ``app``. Raise AppError if this Celery cannot be served."""
    found = f"expected Celery {SUPPORTED}, got {celery.__version__}"
    if celery.VERSION[:2] < OLDEST:
        raise AppError(f"{found}: {INSTALL}")
    try:
        yield
        missing = _missing(REQUIRED_NAMES)
    except (ImportError, AttributeError) as exc:
        missing = str(exc)
    missing = missing or ("" if hasattr(app, "_tasks") else "Celery._tasks")
    if missing:
        raise AppError(f"{found}, which lacks what greenworker needs ({missing}): upgrade greenworker, or {INSTALL}")


@functools.cache
def reason_for_fallback() -> str:
    """Return why all tasks must use Celery's own tracer and result backend, or "" if they need not."""
    if celery.VERSION[:2] > NEWEST:
        return f"Celery {celery.__version__} is newer than the tested versions ({SUPPORTED})"
    missing = _missing(OPTIONAL_NAMES)
    return missing and f"Celery {celery.__version__} lacks {missing}"


def _missing(names: Iterable[str]) -> str:
    """Return the first of ``names`` that does not exist, or ""."""
    for name in names:
        try:
            pkgutil.resolve_name(name)
        except (ImportError, AttributeError):
            return name
    return ""
