"""The defaults that a Celery project gets in place of those in ``model``.

``celery_compat`` applies them. They are listed here for the command line's help, which must not import Celery. A test
loads an empty Celery project, and fails if its settings and this table disagree.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.base.records import record
from greenworker.settings.model import Origin
from greenworker.settings.named import PROCESS

CELERY_DEFAULT = Origin("project", "Celery's default")
# Celery's two ways to ask for one task per core. ``cli/concurrency_check`` refuses them where they would mislead.
AUTO_FLAG = Origin("override", "-c auto")
AUTO_SETTING = Origin("project", 'worker_concurrency = "auto" of the Celery project')
AUTO_ORIGINS = (AUTO_FLAG, AUTO_SETTING)


@record
class CeleryDefault:
    """A default for Celery projects. ``value`` is None if Celery's own code decides it."""

    value: Any = None
    wording: str = "{}"  # for users; the value takes the place of the braces


CELERY_DEFAULTS: Mapping[tuple[str, str], CeleryDefault] = {
    # The project's tasks and services have only been tried at Celery's concurrency.
    ("worker", "concurrency"): CeleryDefault(wording="one per core"),
    ("worker", "queues"): CeleryDefault(wording="the project's task_queues, or else its task_default_queue"),
    # Celery's processes and threads last from one task to the next, and its green threads do not.
    ("worker", "keep_context"): CeleryDefault(True, "{}, unless the gevent or eventlet pool is named"),
    # Celery's workers accept nesting deeper than our default.
    ("worker", "max_depth"): CeleryDefault(900),
    # As in Celery: the project's tasks may not be safe to run twice.
    ("task", "acks_late"): CeleryDefault(False),
    # Tasks that were written for prefork may block, or count on a process of their own.
    ("task", "isolation"): CeleryDefault(
        PROCESS, "{}, unless thread_safe is set or a pool other than prefork is named"
    ),
    # An exit would lose every running task, where Celery's green pools wait for the one that blocks.
    ("guardian", "hang_after"): CeleryDefault(wording="5m, but no limit if the gevent or eventlet pool is named"),
    ("broker", "url"): CeleryDefault(wording="the project's broker_url, or else RabbitMQ on localhost"),
    ("results", "url"): CeleryDefault(wording="the project's result_backend, or else none"),
    ("log", "level"): CeleryDefault(wording="WARNING"),
    ("log", "format"): CeleryDefault(wording="the project's worker_log_format and worker_task_log_format"),
}
