"""One partner's task. The project has a copy of this module for each task name."""

from celery import shared_task

from .api import Api  # relative, because the copy is not inside benchmarks.apps


@shared_task  # type: ignore[untyped-decorator]
def deliver(order: int, customer: str) -> None:
    Api.prepare(order)
    Api.confirm(order, customer)
