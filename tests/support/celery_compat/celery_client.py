"""A real Celery client, as in the projects that greenworker serves. It sends messages and reads results."""

from __future__ import annotations

from celery import Celery


def celery_client(broker_url: str, result_backend: str | None = None, **settings: object) -> Celery:
    """Return a Celery app that only sends. ``settings`` are Celery's lowercase settings, such as ``task_protocol=1``.

    It never blocks indefinitely: an unavailable broker raises an error after a few seconds.
    """
    app = Celery("client", broker=broker_url, backend=result_backend, set_as_current=False)
    app.conf.update(
        broker_connection_timeout=5.0,
        broker_connection_retry=False,
        broker_pool_limit=1,
        broker_transport_options={"max_retries": 3, "confirm_publish": True},
        task_publish_retry_policy={"max_retries": 3, "interval_start": 0.0, "interval_step": 0.2, "interval_max": 0.5},
        task_ignore_result=result_backend is None,
    )
    app.conf.update(settings)
    return app
