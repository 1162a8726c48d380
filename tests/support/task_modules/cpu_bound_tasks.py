"""CPU-bound tasks that notice when they are switched out involuntarily. ``tasks`` has the App."""

from __future__ import annotations

import ctypes
import signal
import threading
import time

from tests.support.journal import note
from tests.support.tasks import app, wait_for_file

OWNER = [""]  # shared by all tasks, like the current tenant or language of a web application


def compute(seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


def use_global(name: str, seconds: float) -> None:
    OWNER[0] = name
    note(event="computing")
    compute(seconds)
    note(event="end", intact=OWNER[0] == name)


@app.task(name="cpu.use_global", bind=True)
def uses_global(self, gate: str, seconds: float, where: str = "task") -> None:
    note(event="begin")
    wait_for_file(gate)
    if where == "task":
        use_global(self.request.id, seconds)
    else:
        thread = threading.Thread(target=use_global, args=(self.request.id, seconds))
        thread.start()
        thread.join()


@app.task(name="cpu.use_global_async", bind=True)
async def uses_global_async(self, gate: str, seconds: float) -> None:
    note(event="begin")
    wait_for_file(gate)
    use_global(self.request.id, seconds)


@app.task(name="cpu.wait_in_c")
def wait_in_c(seconds: float) -> None:
    """Any signal to this thread makes ``usleep`` fail with EINTR, so SIGTERM is left to the other threads."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    note(event="begin")
    note(event="end", intact=ctypes.CDLL(None).usleep(int(seconds * 1e6)) == 0)


@app.task(name="cpu.spin")
def spin(gate: str, *, swallow: bool = False) -> None:
    note(event="begin")
    wait_for_file(gate)
    while True:
        try:
            note(event="computing")
            compute(3_600.0)
        except BaseException:
            note(event="interrupted")
            if not swallow:
                raise
