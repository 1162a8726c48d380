"""Watches Django's tests: ``manage.py test --testrunner greenworker.watch.django_tests.Runner``."""

from __future__ import annotations

import sys
from typing import Any

from django.conf import global_settings, settings
from django.utils.module_loading import import_string

from greenworker.watch.celery_runs import CeleryWatch
from greenworker.watch.summary import WatchSummary, export

_is_in_settings = settings.TEST_RUNNER.startswith(__name__)
_Base: Any = import_string(global_settings.TEST_RUNNER if _is_in_settings else settings.TEST_RUNNER)


class Runner(_Base):  # type: ignore[misc]
    """The project's own ``TEST_RUNNER``, in one process. Each finding counts as a failure."""

    def run_tests(self, *args: Any, **kwargs: Any) -> int:
        self.parallel = 1  # Django's processes return nothing but their test results
        watch = CeleryWatch(in_tests=True)
        failures: int = super().run_tests(*args, **kwargs)
        summary = WatchSummary()
        summary.add(export(watch))
        sys.stderr.writelines(f"{line}\n" for line in summary.lines())
        return failures + len(summary.failures)
