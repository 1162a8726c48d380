"""Finds what a project's import has left that forked processes would share by mistake, or would lack."""

from __future__ import annotations

import _socket
import fcntl
import gc
import os
import socket
import stat
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType

from greenworker.green.base import Backend
from greenworker.green.forking import other_green_threads
from greenworker.green.unpatching import GREEN_MODULES

# These modules start their threads again after a fork.
RESTARTING_MODULES = (
    "gevent.threadpool",
    "greenworker.integrations.drivers.threads",
    "opentelemetry.sdk.",
    "sentry_sdk.",
)
WRAPPER_MODULES = ("sentry_sdk.integrations.", "opentelemetry.instrumentation.")  # on the stacks of others' threads
# The names of native threads whose libraries do not. Most others, such as OpenBLAS's, have no name to tell them by.
LOST_NATIVE_THREADS = ("rdk:", "grpc", "event_engine", "ZMQbg", "polars-", "rayon-")


class ForkHazards:
    """Compares the process with what it was when this object was created."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._files = {(status.st_dev, status.st_ino) for _, status in _open_files()}

    def find(self) -> tuple[list[str], list[str]]:
        """Describe what would break in our forks, and what they would share or lack just as prefork's children do."""
        gc.collect()  # which closes what the project has dropped
        breaking = [*_native_threads(), *_asyncio_loops()]
        if "ddtrace" in sys.modules:  # 4.16 can hang for ever in the first span of a template's fork
            breaking.append("ddtrace, which can deadlock after repeated forks")
        shared = [*self._threads(), *self._descriptors()]
        return list(dict.fromkeys(breaking)), list(dict.fromkeys(shared))

    def servers(self) -> list[str]:
        """Return the addresses on which the project listens in this process."""
        addresses = []
        for descriptor, status in _open_files():
            if stat.S_ISSOCK(status.st_mode) and (status.st_dev, status.st_ino) not in self._files:
                with suppress(OSError), _borrow_socket(descriptor) as probe:  # a thread may have closed it
                    if probe.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        addresses.append(_address(probe.getsockname()))
        return addresses

    def _threads(self) -> Iterator[str]:
        green = other_green_threads(self._backend)
        native = sys._current_frames()
        del native[self._backend.original("_thread", "get_ident")()]
        for frame in *green, *native.values():
            stack = _stack(frame)
            if not any(_module(each).startswith(RESTARTING_MODULES) for each in stack):
                yield _describe_thread(stack)

    def _descriptors(self) -> Iterator[str]:
        for descriptor, status in _open_files():
            if (status.st_dev, status.st_ino) in self._files:
                continue
            if stat.S_ISSOCK(status.st_mode):
                if description := _describe_socket(descriptor):
                    yield description
            elif stat.S_ISREG(status.st_mode) and status.st_nlink:
                path = Path(f"/proc/self/fd/{descriptor}").readlink()
                if _is_private_file(descriptor, path):
                    yield f"the open file {path}"


def _native_threads() -> Iterator[str]:
    for path in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # the thread has ended
            name = path.read_text(errors="replace").strip()
            if name.startswith(LOST_NATIVE_THREADS):
                yield f"the native thread {name}"


def _asyncio_loops() -> Iterator[str]:
    """A worker keeps the default loop running, so each process would take the wakeups of the others."""
    loop_class = getattr(sys.modules.get("asyncio"), "AbstractEventLoop", ())
    for each in gc.get_objects():
        if issubclass(type(each), loop_class) and not each.is_closed():  # isinstance would evaluate lazy proxies
            yield "an asyncio loop"


def _is_private_file(descriptor: int, path: Path) -> bool:
    """Return whether this looks like a database or a temporary file, rather than a log or shared memory."""
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND) != os.O_RDWR:
        return False
    mappings = Path("/proc/self/maps").read_bytes().splitlines()
    return not any(b" rw-s " in line and line.endswith(bytes(path)) for line in mappings)


def _open_files() -> Iterator[tuple[int, os.stat_result]]:
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the descriptor of the listing itself
            yield int(path.name), os.fstat(int(path.name))


def _describe_socket(descriptor: int) -> str:
    """Return "" for a socket that processes can share, such as those of StatsD and syslog."""
    with _borrow_socket(descriptor) as probe:
        if probe.type == socket.SOCK_DGRAM:
            return ""
        try:
            peer = probe.getpeername()
        except OSError:  # it is not connected
            return f"a socket on {_address(probe.getsockname())}"
        return f"a connection to {_address(peer)}" if peer else "a socket pair"


@contextmanager
def _borrow_socket(descriptor: int) -> Iterator[_socket.socket]:
    was_blocking = os.get_blocking(descriptor)
    probe = _socket.socket(fileno=descriptor)
    try:
        yield probe
    finally:
        probe.detach()
        os.set_blocking(descriptor, was_blocking)  # a default timeout would have changed it


def _address(address: object) -> str:
    return f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)


def _stack(frame: FrameType | None) -> list[FrameType]:
    """Return the frames from the outermost to ``frame``, without those of wrappers."""
    if frame is None:
        return []
    frames = [each for each, _ in traceback.walk_stack(frame)]
    return [each for each in reversed(frames) if not _module(each).startswith(WRAPPER_MODULES)]


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _describe_thread(stack: list[FrameType]) -> str:
    for frame in stack:
        if not f"{_module(frame)}.".startswith(("threading.", *GREEN_MODULES)):
            return f"a thread in {_module(frame)}.{frame.f_code.co_qualname}"
    return "a timer or background thread"
