"""Checks the installed Celery against the versions and the private names in ``base/catalog/celery``.

This module is imported before the rest of the package, so it must load with any version of Celery.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager

import celery

from greenworker.base.catalog import guard
from greenworker.base.catalog.celery import CELERY
from greenworker.errors import AppError

OLDEST = guard.parse_version(CELERY.oldest)
NEWEST = guard.parse_version(CELERY.newest)
SUPPORTED = "{}.{} to {}.{}".format(*OLDEST, *NEWEST)
INSTALL = "pip install 'celery=={}.{}.*'".format(*NEWEST)


@contextmanager
def importing_celery_compat() -> Iterator[None]:
    """Wrap the import of this package. Raise AppError if this Celery cannot be served."""
    found = f"expected Celery {SUPPORTED}, got {celery.__version__}"
    if celery.VERSION[:2] < OLDEST:
        raise AppError(f"{found}: {INSTALL}")
    try:
        yield
        missing = guard.first_missing(guard.ROWS["celery"].private_names)
    except (ImportError, AttributeError) as exc:
        missing = str(exc)
    if missing:
        raise AppError(str(guard.refusal(CELERY, missing)))


@functools.cache
def reason_for_fallback() -> str:
    """Return why all tasks must use Celery's own tracer and result backend, or "" if they need not."""
    if celery.VERSION[:2] > NEWEST:
        return f"Celery {celery.__version__} is newer than the tested versions ({SUPPORTED})"
    missing = guard.first_missing(guard.ROWS["celery_fast_path"].private_names)
    return missing and f"Celery {celery.__version__} (tested: {SUPPORTED}) lacks {missing}"


def warn_of_fallback() -> None:
    """Say once what is lost if all tasks use Celery's own tracer."""
    if reason := reason_for_fallback():
        guard.warn_once(
            f"{reason}, so tasks use Celery's own tracer and result backend. That is slower, and results neither share "
            "connections nor wait out an outage of the backend. Upgrade greenworker, or use a tested version of Celery"
        )
