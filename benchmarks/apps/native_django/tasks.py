"""The measured task."""

from django_tasks import task

from benchmarks.work import tally


@task
def noop() -> None:
    tally.end()
