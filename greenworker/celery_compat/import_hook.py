"""Installs greenworker's tracer (``fast_path``) into Celery before anything can wrap Celery's tracer.

Sentry and others replace ``celery.app.trace.build_tracer`` with a wrapper, often while the project is being imported,
so ours must be installed as soon as that module is loaded. This file must not import Celery, because the app about to
be imported may not use it.
"""

from __future__ import annotations

import functools
import sys
from types import FunctionType
from typing import Any

from greenworker.green.patching import call_when_imported

TRACE_MODULE = "celery.app.trace"


def replace_build_tracer() -> None:
    """Patch ``build_tracer`` to support the fast path when Celery is imported, or immediately if it already is.

    Do nothing if ``build_tracer`` has already been wrapped.
    """
    call_when_imported(TRACE_MODULE, _replace)


def _replace() -> None:
    trace: Any = sys.modules[TRACE_MODULE]
    original = trace.build_tracer
    if type(original) is not FunctionType or original.__globals__ is not vars(trace):
        return

    @functools.wraps(original)
    def build_tracer(name: str, task: Any, *args: Any, eager: bool = False, **options: Any) -> Any:
        tracer = original(name, task, *args, eager=eager, **options)
        if eager:
            return tracer
        from greenworker.celery_compat.fast_path import select_tracer  # imported late because it imports Celery

        return select_tracer(task, tracer)

    trace.build_tracer = build_tracer
