"""Patches ``SSLContext`` to load a CA bundle as a directory. Unlike all other patches, child processes keep this one.

Rule: every verdict stays the same. OpenSSL looks for a subject among the certificates that it has loaded, then in each
directory in turn, and stops at the first place that has it. So only the first source of a context becomes a directory,
and its bundle is loaded in full before any certificate that could hide one of its own.
"""

from __future__ import annotations

import _ssl
import atexit
import logging
import os
import ssl
import stat
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any

from greenworker.green.base import Backend
from greenworker.green.leftovers import instances_of
from greenworker.integrations.certificates.bundles import split_bundle
from greenworker.integrations.certificates.directories import Directory, is_plain_capath, load_locations, remove_unused
from greenworker.integrations.drivers.threads import DriverThreads

logger = logging.getLogger(__name__)

# An attribute of a context: its Directory, None if it loads as usual, and absent while it has loaded nothing.
FIRST_SOURCE = "_greenworker_first_source"
MIN_BYTES = 16_384  # ten certificates; fewer are not worth a directory or a thread
MAX_BYTES = 4_000_000
MAX_BUNDLES = 32  # per process; each keeps a descriptor and its content
BUILD_TIMEOUT = 5.0  # seconds to wait for another thread's directory
PARSING_THREADS = 4


def install_lazy_roots(backend: Backend) -> None:
    """Patch the standard class, from which those of gevent and eventlet inherit. Call once, in the hub's thread."""
    base: Any = next(each for each in ssl.SSLContext.__mro__ if each.__base__ is _ssl._SSLContext)
    roots = LazyRoots(backend)
    patches: dict[str, Callable[..., Any]] = {
        "load_verify_locations": roots.load_verify_locations,
        "set_default_verify_paths": roots.set_default_verify_paths,
        **{name: partial(roots.inspect, name) for name in ("get_ca_certs", "cert_store_stats")},
        **{name: partial(roots.connect, name) for name in ("_wrap_socket", "_wrap_bio")},
    }
    is_standard = all(hasattr(base, name) and name not in vars(base) for name in patches)
    if not (is_standard and ssl.OPENSSL_VERSION.startswith("OpenSSL ")):
        raise NotImplementedError("it is patched already, or does not use OpenSSL")
    for context in instances_of(base, *base.__subclasses__()):  # there is no telling what they have loaded
        vars(context)[FIRST_SOURCE] = None
    for name, patch in patches.items():
        setattr(base, name, _as_method(getattr(base, name), patch))
    atexit.register(roots.close)


def _as_method(original: Any, patch: Callable[..., Any]) -> Any:
    return wraps(original)(lambda context, /, *args, **kwargs: patch(context, *args, **kwargs))


class LazyRoots:
    """The replacements for the methods of ``SSLContext``, and the directories of this process."""

    def __init__(self, backend: Backend) -> None:
        self._threads = DriverThreads(backend)
        self._threads.block_as_in_celery()  # or each task that finds no global client yet would create one
        self._parsing = threading.Semaphore(PARSING_THREADS)
        self._seen: deque[int] = deque(maxlen=MAX_BUNDLES)  # the hashes of recent bundles
        self._bundles: list[tuple[bytes, Directory | None]] = []  # None if it cannot have one
        self._reset_lock()
        os.register_at_fork(after_in_child=self._reset_lock)

    def _reset_lock(self) -> None:
        self._building = self._threads.native_lock()

    def load_verify_locations(
        self, context: Any, /, cafile: Any = None, capath: Any = None, cadata: Any = None
    ) -> None:
        ordinary = partial(load_locations, context, cafile, capath, cadata)
        if cafile is None and cadata is None:
            vars(context).setdefault(FIRST_SOURCE, None)
            ordinary()
        elif cadata is None and isinstance(capath, str | bytes | os.PathLike | None):
            self._load(context, _read(cafile), capath, ordinary)
        else:
            is_text = cafile is None and capath is None and isinstance(cadata, str) and cadata.isascii()
            self._load(context, cadata.encode() if is_text else None, None, ordinary)

    def set_default_verify_paths(self, context: Any) -> None:
        file_variable, file, directory_variable, directory = _ssl.get_default_verify_paths()
        content = None
        with suppress(ImportError, AttributeError):  # there is no ctypes, or no secure_getenv
            directory = _getenv(directory_variable, directory)
            content = _read(_getenv(file_variable, file)) if is_plain_capath(directory) else None
        self._load(context, content, directory, partial(_ssl._SSLContext.set_default_verify_paths, context))

    def inspect(self, name: str, context: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method that reports what is loaded."""
        self._load_all(context)
        return getattr(_ssl._SSLContext, name)(context, *args, **kwargs)

    def connect(self, name: str, context: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method that prepares a handshake."""
        directory = vars(context).get(FIRST_SOURCE)
        if directory is not None and not directory.is_intact():
            directory.load_all(context)  # not in a thread: the caller's socket is half made
            vars(context)[FIRST_SOURCE] = None
        return getattr(_ssl._SSLContext, name)(context, *args, **kwargs)

    def close(self) -> None:
        """Remove the directories that no other process uses."""
        for _, directory in self._bundles:
            if directory is not None:
                directory.release()
        remove_unused()

    def _load(self, context: Any, content: bytes | None, capath: Any, ordinary: Callable[[], None]) -> None:
        """Load the bundle ``content``, if it could be read, and then ``capath``. ``ordinary`` does the same slowly."""
        is_small = content is not None and len(content) < MIN_BYTES
        may_be_lazy = content is not None and not is_small and vars(context).get(FIRST_SOURCE, True) is not None
        directory = self._directory(content) if content and may_be_lazy else None
        first = vars(context).setdefault(FIRST_SOURCE, directory)
        if directory is not None and first is directory:
            # A thread that shares the context could find the first of two namesakes before the second is loaded.
            load_locations(context, None, directory.path, directory.namesakes or None)
            if capath is not None:
                load_locations(context, None, capath)
            return
        if first is not None and not (content and is_small and _is_disjoint(content, first)):
            self._load_all(context)
        ordinary() if is_small else self._in_thread(ordinary)

    def _load_all(self, context: Any) -> None:
        if (directory := vars(context).get(FIRST_SOURCE)) is not None:
            self._in_thread(partial(directory.load_all, context))
            vars(context)[FIRST_SOURCE] = None

    def _directory(self, content: bytes) -> Directory | None:
        """Return the bundle's directory. It gets one when it is loaded again: many are loaded only once."""
        if self._needs_directory(content):
            if hash(content) not in self._seen:
                self._seen.append(hash(content))
            elif error := self._in_thread(partial(self._build, content)):
                logger.warning(
                    "Cannot load a CA bundle on demand, so each TLS context takes up to 50 ms of CPU time: %s. Use a "
                    "bundle of plain certificates and a writable TMPDIR, or share one client between tasks",
                    error,
                )
        return next((each for known, each in self._bundles if known == content and each and each.is_intact()), None)

    def _needs_directory(self, content: bytes) -> bool:
        return len(self._bundles) < MAX_BUNDLES and not any(
            known == content and (each is None or each.is_intact()) for known, each in self._bundles
        )

    def _build(self, content: bytes) -> OSError | ValueError | None:
        """Make the bundle's directory, unless another thread has. Return the error that prevented it."""
        lock = self._building
        if not lock.acquire(timeout=BUILD_TIMEOUT):
            return None
        try:
            if self._needs_directory(content):
                self._bundles.append((content, Directory(content)))
        except (OSError, ValueError) as exc:
            self._bundles.append((content, None))
            return exc
        finally:
            lock.release()
        return None

    def _in_thread(self, function: Callable[[], Any]) -> Any:
        """Call ``function``, in which OpenSSL releases the GIL, without blocking the event loop."""
        if not self._threads.can_wait():
            return function()
        with self._parsing:
            call = self._threads.start(function)
            call.wait()
        return call.result()


def _read(path: Any) -> bytes | None:
    """Return the content of a regular file. Its size and times would miss a quick change."""
    with suppress(OSError, TypeError, ValueError):  # OpenSSL will report it
        status = os.stat(os.fspath(path))  # noqa: PTH116 - Path would drop a trailing slash
        if stat.S_ISREG(status.st_mode) and status.st_size <= MAX_BYTES:
            with open(path, "rb", buffering=0) as file:  # noqa: PTH123
                return file.read()
    return None


def _is_disjoint(content: bytes, directory: Directory) -> bool:
    try:
        return directory.hashes.isdisjoint(split_bundle(content))
    except ValueError:  # it is unusual, and may hold anything
        return False


def _getenv(name: str, default: str) -> str:
    """Read a variable as OpenSSL does. ``os.environ`` misses ``putenv``, and a privileged program must ignore it."""
    value = _secure_getenv()(name.encode())
    return default if value is None else os.fsdecode(value)


@cache
def _secure_getenv() -> Any:
    import ctypes  # most workers do not need it

    function = ctypes.PyDLL(None).secure_getenv
    function.restype = ctypes.c_char_p
    return function
