"""The App for tests of cluster-wide limits. Each task records when it starts and finishes."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Any

from greenworker import App, Reject
from tests.support.journal import VARIABLE, note
from tests.support.polling import wait_until

app = App("limits")

RATE = 100


@app.task(name="limits.steady", rate_limit=f"{RATE}/s", rate_scope="cluster", ignore_result=True)
def steady() -> None:
    note()


@app.task(name="limits.free", ignore_result=True)
def free(sent_at: float) -> None:
    """Record how long the task waited."""
    note(waited=time.time() - sent_at)


@app.task(name="limits.for_tenant", max_running="2 per header tenant", running_scope="cluster", ignore_result=True)
def for_tenant(tenant: str, number: int, seconds: float | None, sent_at: float = 0.0) -> None:
    """Sleep for ``seconds`` or, if that is None, until the test releases ``tenant``."""
    note(begins=True, tenant=tenant, number=number, waited=time.time() - sent_at)
    if seconds is None:
        wait_until_released(tenant)
    else:
        time.sleep(seconds)
    note(begins=False, tenant=tenant, number=number)


@app.task(
    name="limits.troubled",
    bind=True,
    max_running="2 per header tenant",
    running_scope="cluster",
    time_limit=0.3,
    ignore_result=True,
)
def troubled(self: Any, tenant: str, number: int, trouble: str) -> None:
    """Run into ``trouble``, and finish on the first or second try."""
    is_first = not (self.request.retries or self.request.delivery_info["redelivered"])
    runs_again = is_first and trouble in {"retry", "requeue"}
    what = {"tenant": tenant, "number": number, "pid": os.getpid()}
    note(begins=True, **what)
    try:
        time.sleep(60.0 if trouble == "late" else 0.02)
        if runs_again:
            raise self.retry(countdown=0.1) if trouble == "retry" else Reject(trouble, requeue=True)
        if trouble == "fail":
            raise ValueError(trouble)
    finally:
        note(begins=False, done=not runs_again, **what)


@app.task(name="limits.here", max_running="2 per argument tenant", ignore_result=True)
def here(tenant: str, number: int, seconds: float) -> None:
    note(begins=True, tenant=tenant, number=number)
    time.sleep(seconds)
    note(begins=False, tenant=tenant, number=number)


@app.task(name="limits.endless", max_running=1, time_limit=0.3, ignore_result=True)
def endless(is_endless: bool) -> None:
    """Spin forever if ``is_endless``, swallowing every exception."""
    note(is_endless=is_endless)
    while is_endless:
        with contextlib.suppress(BaseException):
            while True:
                pass


@app.task(name="limits.deadly", max_running=1, running_scope="cluster", ignore_result=True)
def deadly() -> None:
    note(deadly=True)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="limits.once", unique="by args for 1h")
def once(what: str, held: bool = True) -> str:
    """Block until the test releases ``what``, if ``held``."""
    note(what=what)
    if held:
        wait_until_released(what)
    return what


def wait_until_released(what: str) -> None:
    wait_until(release_file(os.environ[VARIABLE], what).exists, 60.0, f"{what} is released")


def release_file(journal: str | Path, what: str) -> Path:
    """Return the file whose creation releases the tasks that wait for ``what``."""
    return Path(f"{journal}.{what}")
