"""The reasons against green threads that an examined run can show, apart from shared state. Each is a sentence."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.own_connections import has_failing_pool, has_pool

# Libraries that cannot run in a monkey-patched process, by a module that each use of them enters. Their import must
# not enter it: httpx imports trio during its first call, if that is installed.
UNPATCHED_ONLY = {"trio._core._entry_queue": "trio", "grpc.aio._channel": "grpc.aio"}
GPU_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/accel", "/dev/dxg")
OWN_CONNECTIONS = "each run needs a database connection of its own, so green runs could fill the server"
FAILING_POOL = "its connection pool may raise an error when it is empty"


def find_obstacles(history: TaskHistory, withheld: Sequence[str]) -> Iterator[str]:
    """Call in the examining child. ``withheld`` is what green runs would lack: see ``StartContext.capture``."""
    for module, library in UNPATCHED_ONLY.items():
        if module in history.modules:
            yield f"it uses {library}, which cannot run in green threads"
    if has_failing_pool(history.modules):
        yield FAILING_POOL
    elif history.uses_direct_connection and not has_pool(history.modules):
        yield OWN_CONNECTIONS
    read_names = history.read_names()
    for value in withheld:
        if read_names.issuperset(_names_for(value)):
            yield f"it uses {value}, which is set at startup and which green runs would lack"
    if device := gpu_device():  # waiting for a GPU looks like waiting for the network
        yield f"its child has opened a GPU ({device})"


def gpu_device() -> str:
    """Return a GPU device that this process has open, or ""."""
    with suppress(OSError):  # after --uid, only root may list them
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):  # it has been closed
                target = str(descriptor.readlink())
                if target.startswith(GPU_DEVICES):
                    return target
    return ""


def _names_for(value: str) -> list[str]:
    """Return the names by which code reads "shop.api.local.client" or "context variable client"."""
    return value.rpartition(" ")[2].split(".")[-2:]
