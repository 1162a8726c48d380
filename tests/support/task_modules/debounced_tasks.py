"""Debounced tasks for greenworker's App (``app``) and a Celery project (``celery``)."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any

from tests.support.journal import VARIABLE, note
from tests.support.polling import wait_until


def refresh(self: Any, product: str | None, version: int = 0, retries: int = 0) -> str | None:
    """Note the run, which lasts for as long as the file ``hold-PRODUCT`` exists."""
    note(id=self.request.id, product=product, version=version)
    logging.getLogger("shop").warning("Refreshing")
    hold = Path(os.environ[VARIABLE]).with_name(f"hold-{product}")
    wait_until(lambda: not hold.exists(), 900)  # as long as a test may take
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    return product


def define(app: Any, canvas: Any) -> Any:
    """Register the tasks. ``canvas`` is the module that has the app's ``chord``."""
    debounced = app.task(name="tests.refresh", bind=True)(refresh)
    slow = app.task(name="tests.slow", bind=True, debounce="1h per argument product")(refresh)
    plain = app.task(name="tests.plain", bind=True)(refresh)
    app.task(name="tests.serial", bind=True)(refresh)
    app.task(name="tests.capped", bind=True, debounce="1h", debounce_max_wait=2)(refresh)

    @app.task(name="tests.change")
    def change(product: str) -> None:
        for version in range(3):
            debounced.delay(product, version)

    @app.task(name="tests.workflows")
    def workflows(product: str) -> None:
        (slow.si(product, 0) | slow.si(product, 1)).delay()
        canvas.chord([slow.si(product, 2), slow.si(product, 3)], slow.si(product, 4)).delay()
        canvas.group([slow.si(product, 5), slow.si(product, 6)]).delay()
        plain.apply_async(("other",), link=slow.si(product, 7))

    return app


def __getattr__(name: str) -> Any:
    """Build only the app that a worker asks for, since greenworker's own does not import Celery."""
    if name == "app":
        import greenworker

        globals()[name] = define(greenworker.App("tests"), greenworker)
    elif name == "celery":
        import celery

        globals()[name] = define(celery.Celery("tests"), celery)
    else:
        raise AttributeError(name)
    return globals()[name]
