"""Monkey-patches the standard library, and detects modules that would still block the event loop.

Rule: this module is imported before anything is patched, so it must not import anything that uses sockets, locks or
threads. gevent and eventlet are imported inside functions.

docs/reference/integrations.md lists how the patched library differs for tasks. Two rarer differences are that two
threads cannot wait on the same buffered pipe of a subprocess, and that ``sni_callback`` fails in a TLS server that uses
memory buffers, as asyncio's does.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType, resolve_bases
from typing import Any, NamedTuple

from greenworker.base.catalog import guard
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.errors import PatchError
from greenworker.green import unpatching

GREEN_POOLS = ("gevent", "eventlet")
POOLS = (*GREEN_POOLS, "threads", "solo")

# gevent and eventlet replace names inside these modules. So `import socket` before patching is harmless, but `from
# socket import socket` holds on to the unpatched class.
PATCHED_MODULES = (
    "_thread", "os", "queue", "select", "selectors", "signal", "socket", "ssl", "subprocess", "threading", "time",
)  # fmt: skip


class PatchFinding(NamedTuple):
    """A problem that may block every task in the process, with the module at fault and the fix."""

    module: str
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.module}: {self.problem}; {self.remedy}"


class BlockingDriver(NamedTuple):
    """A library that does network I/O in C, where monkey-patching has no effect.

    If any module in ``fixed_by`` is loaded, the library's own cooperative mode is enabled.
    """

    module: str
    remedy: str
    fixed_by: tuple[str, ...] = ()


BLOCKING_DRIVERS = (
    BlockingDriver("_mysql_connector", "connect with use_pure=True"),
    BlockingDriver("confluent_kafka", "use kafka-python, or alternate poll(0) with time.sleep"),
    BlockingDriver("grpc", "use the 'gevent' pool", ("grpc.experimental.gevent",)),
    BlockingDriver("cx_Oracle", "use oracledb in thin mode"),
    BlockingDriver("oracledb", "do not call init_oracle_client(): thin mode is pure Python"),
    BlockingDriver("pyodbc", "run its tasks in a worker with the 'threads' pool"),
    BlockingDriver("pymssql", "pass a cooperative wait to pymssql.set_wait_callback(), or use the 'threads' pool"),
    BlockingDriver("ibm_db", "run its tasks in a worker with the 'threads' pool"),
    BlockingDriver("pylibmc", "use pymemcache, which is pure Python"),
    BlockingDriver("pycurl", "use requests or httpx, which are pure Python"),
    BlockingDriver("zmq", "import zmq.green instead", ("zmq.green",)),
)


class _State:
    pool = ""  # for which ``patch`` was called


def prepared_pool() -> str:
    """Return the pool that this process was prepared for, or "" if it is not a worker."""
    return _State.pool


def patch(pool: str) -> tuple[PatchFinding, ...]:
    """Monkey-patch the process for the pool named ``pool``, and return the problems caused by earlier imports.

    Do nothing for pools without green threads. Raise ValueError if there is no such pool, and VersionError if Python
    or the pool's library lacks something that the patches need.
    """
    if pool not in POOLS:
        raise ValueError(f"unknown pool {pool!r}; expected one of: {', '.join(POOLS)}")
    _State.pool = pool
    guard.require("thread_context")
    if pool not in GREEN_POOLS:
        return ()
    guard.require("threading")  # now, because patching replaces the classes
    with guard.relying_on(guard.ROWS[pool].tested):
        return _patch_green(pool)


def _patch_green(pool: str) -> tuple[PatchFinding, ...]:
    import _thread  # noqa: F401 - ddtrace-run unloads it, and _capture_findings needs its lock types

    truststore = _unload_truststore()
    before = dict(sys.modules)
    unpatched = {name: dict(vars(before[name])) for name in PATCHED_MODULES if name in before}
    findings = list(_thread_findings(before))
    with unpatching.recording(
        map(importlib.import_module, (*PATCHED_MODULES, "_threading_local", "builtins", "fcntl"))
    ):
        findings += _patch_gevent() if pool == "gevent" else _patch_eventlet()
        findings += _capture_findings(before, unpatched)
        _keep_process_name()
        _notify_without_yielding()
        from greenworker.green import leftovers  # these must not be imported before patching
        from greenworker.green.processes import patch_processes
        from greenworker.green.tls import patch_handshake, pin_context_setters

        patch_handshake()
        leftovers.prepare(pool)
        patch_when_imported("asyncio", functools.partial(_patch_asyncio, pool))
        patch_processes(pool, patch_when_imported)
    if guard.is_usable("tls_contexts"):
        pin_context_setters()
    if pool == "gevent" and sys.version_info >= (3, 15):  # eventlet would hand out a module that is half loaded
        from greenworker.green.lazy_imports import separate_lazy_imports

        separate_lazy_imports()
    if truststore:
        importlib.import_module(truststore).inject_into_ssl()
        findings = [each for each in findings if not _is_repaired_by_injection(each)]
    module, name = ("gevent.monkey", "patch_all") if pool == "gevent" else ("eventlet", "monkey_patch")
    unpatching.repeat_after_undo(sys.modules[module], name)
    return tuple(findings)


def _unload_truststore() -> str:
    """Undo an injection of truststore by ``sitecustomize``, and return the name of its package, or "" if there is none.

    Its classes are built on those of ``ssl``, so it must be imported again after patching. pip has a copy of its own.
    """
    context = getattr(sys.modules.get("ssl"), "SSLContext", object)
    package = context.__module__.rpartition(".")[0]
    if package.rpartition(".")[2] != "truststore":
        return ""
    sys.modules[package].extract_from_ssl()
    for name in list(sys.modules):
        if f"{name}.".startswith(f"{package}."):
            del sys.modules[name]
    return package


def _is_repaired_by_injection(finding: PatchFinding) -> bool:
    is_about_ssl = finding.module == "gevent" and "truststore" in finding.problem
    return is_about_ssl or finding.module.endswith("urllib3.util.ssl_")


@contextlib.contextmanager
def cached_entry_points() -> Iterator[None]:
    """Serve entry point lookups inside the block from a process-wide cache.

    gevent looks for plugins at each of its 25 patching steps, and kombu at two imports. Every lookup reads the metadata
    of all installed packages, which with 70 packages takes a sixth of a worker's startup time.
    """
    from importlib import metadata

    original = metadata.entry_points
    metadata.entry_points = _entry_points().select
    try:
        yield
    finally:
        metadata.entry_points = original


@functools.cache
def _entry_points() -> Any:
    from importlib import metadata

    return metadata.entry_points()


def blocking_drivers(pool: str) -> tuple[PatchFinding, ...]:
    """Return the loaded libraries whose network calls block the whole process. Call after importing the app."""
    if pool not in GREEN_POOLS:
        return ()
    return tuple(
        PatchFinding(driver.module, "its network calls block the event loop", driver.remedy)
        for driver in BLOCKING_DRIVERS
        if driver.module in sys.modules
        and not any(name in sys.modules for name in driver.fixed_by)
        and not _is_harmless(driver.module)
    )


def check(findings: Iterable[PatchFinding], strict: bool) -> None:
    """In strict mode, raise a PatchError listing the findings, if there are any."""
    lines = [str(finding) for finding in findings]
    if lines and strict:
        raise PatchError("[worker] strict is on, and some modules can block the event loop:\n" + "\n".join(lines))


def _keep_process_name() -> None:
    """Stop green threads from renaming the process. Since Python 3.14, a thread gives its name to its native thread."""
    import threading

    if hasattr(threading, "_set_name"):
        threading._set_name = None


def _notify_without_yielding() -> None:
    """Keep conditions, and so queues and semaphores, from switching greenlets while they hold their lock.

    A condition checks that its lock is held by trying to acquire it, and gevent's lock yields whenever that fails.
    """
    import threading

    (condition,) = resolve_bases([threading.Condition])  # Datadog's profiler wraps the class in an object
    if guard.is_usable("conditions"):
        original = condition._is_owned
        condition._is_owned = lambda self: self._lock.locked() if hasattr(self._lock, "locked") else original(self)


def _patch_gevent() -> list[PatchFinding]:
    """Patch with gevent, and return its warnings as findings."""
    import threading
    import warnings

    module: Any = threading
    native_event, native_dummy = threading.Event, module._DummyThread
    with warnings.catch_warnings(record=True) as caught, _standard_queues():
        warnings.simplefilter("always")
        from gevent import monkey

        with cached_entry_points():
            monkey.patch_all()
    guard.require("gevent")
    from greenworker.green.high_descriptors import patch_gevent_select  # these must not be imported before patching
    from greenworker.green.socket_waits import wait_with_bare_timers
    from greenworker.green.tls import patch_tls

    # A profiler leaves these stand-ins for foreign threads. From Python 3.13 on, gevent's hook for forks fails on them.
    for thread in threading.enumerate():
        if type(thread) is native_dummy:
            module._active.pop(thread.ident, None)
    patch_tls()
    _refuse_concurrent_polls()
    patch_gevent_select(monkey.get_original)
    wait_with_bare_timers()
    patch_when_imported("gevent.resolver.thread", _patch_resolver)
    # The methods of gevent's C class cannot be patched. See GeventBackend.share_with_threads, and ``leftovers``.
    members = {"__module__": "threading", "__repr__": object.__repr__}  # the standard one needs the standard fields
    vars(threading)["Event"] = type("Event", (threading.Event, native_event), members)
    # In gevent's order, a wrapper of Thread.run, such as OpenTelemetry's, would hide Timer.run: no timer would fire.
    threading.Timer.__bases__ = tuple(sorted(threading.Timer.__bases__, key=lambda base: base is threading.Thread))
    return [
        PatchFinding("gevent", " ".join(str(warning.message).split()), "import it after patching")
        for warning in caught
        if issubclass(warning.category, monkey.MonkeyPatchWarning)
    ]


def _refuse_concurrent_polls() -> None:
    """Raise the standard library's error if two threads wait on one poll object.

    gevent lets both wait. Tasks that share a client, such as pika's, then take each other's events and hang for ever.
    """
    import select

    poll_class: Any = select.poll
    original = poll_class.poll
    waiting: set[object] = set()

    def poll(self: object, timeout: float | None = None) -> Any:
        if self in waiting and not AS_IN_CELERY.is_set:
            raise RuntimeError("concurrent poll() invocation")
        waiting.add(self)
        try:
            return original(self, timeout)
        finally:
            waiting.discard(self)

    poll_class.poll = poll


@contextlib.contextmanager
def _standard_queues() -> Iterator[None]:
    """Keep the standard queue classes. On green locks they cooperate, and unlike green queues they work in children."""
    import queue

    classes = {name: getattr(queue, name) for name in ("Queue", "LifoQueue", "PriorityQueue")}
    yield
    vars(queue).update(classes, SimpleQueue=queue._PySimpleQueue)  # type: ignore[attr-defined]


@contextlib.contextmanager
def _without_report_of_recorded_lock() -> Iterator[None]:
    """Keep eventlet from reporting the native lock of ``threading``, which only ``unpatching`` still refers to.

    A report of more than that one lock is logged, because the others may be in use.
    """
    import logging

    def is_about_other_locks(record: logging.LogRecord) -> bool:
        return not record.getMessage().startswith("1 RLock(s) were not greened")

    handler: Any = logging.lastResort  # eventlet uses a logger without a parent
    handler.addFilter(is_about_other_locks)
    yield
    handler.removeFilter(is_about_other_locks)


def _patch_eventlet() -> list[PatchFinding]:
    """Patch with eventlet, but without its wait callback for psycopg2: see ``integrations/psycopg2``."""
    import ssl
    import threading
    import warnings

    create_context = ssl.create_default_context
    with warnings.catch_warnings():
        # eventlet warns on import that it is being retired. The reference for `pool` says so too. Warning about the
        # operator's own choice on every start would only teach people to ignore warnings.
        warnings.simplefilter("ignore")
        import eventlet
        from eventlet import patcher

    # eventlet gets an unpatched module by importing it again. Do that for `selectors` now: the patched `select` has no
    # epoll, so a later `original` call could not return an epoll selector.
    patcher.original("selectors")
    module: Any = threading
    unpatching.on_undo(functools.partial(setattr, module._after_fork, "__code__", module._after_fork.__code__))
    with _standard_queues(), _without_report_of_recorded_lock():
        eventlet.monkey_patch(psycopg=False, subprocess=False)
    if sys.version_info >= (3, 13):
        # eventlet cannot replace the lock in this function's defaults.
        module._DeleteDummyThreadOnDel.__del__.__defaults__ = module._active_limbo_lock, module._active
        _patch_join()
    guard.require("eventlet")
    # eventlet's version changes the class of the context, which is green already, and may be truststore's.
    vars(ssl).update(create_default_context=create_context, _create_default_https_context=create_context)
    return []


def _patch_join() -> None:
    """Make ``Thread.join`` return on timeout. On Python 3.13 and later, eventlet's version raises Timeout instead."""
    import eventlet
    from eventlet.green import thread

    join = thread._ThreadHandle.join

    def join_without_raising(handle: Any, timeout: float | None = None) -> None:
        if timeout is None:
            join(handle)
        else:
            eventlet.with_timeout(timeout, join, handle, timeout_value=None)

    thread._ThreadHandle.join = join_without_raising


def _patch_resolver() -> None:
    from greenworker.green.resolver import patch_resolver

    patch_resolver()


def _patch_asyncio(pool: str) -> None:
    guard.require("asyncio")
    from greenworker.green.aio.loops import patch_asyncio
    from greenworker.green.backends import get_backend

    patch_asyncio(get_backend(pool))
    from greenworker.green.aio.default_loop import patch_get_event_loop  # its loop derives from the patched class

    patch_get_event_loop()


def patch_when_imported(name: str, call: Callable[[], object]) -> None:
    """Like ``call_when_imported``, for a patch of that module's package that child processes must not have."""
    package = name.partition(".")[0]

    def apply() -> None:
        if not unpatching.is_undone():
            with unpatching.recording(
                [each for key, each in sys.modules.copy().items() if key.split(".")[0] == package]
            ):
                call()

    call_when_imported(name, apply)


def call_when_imported(name: str, call: Callable[[], object]) -> None:
    """Call ``call`` right after the module ``name`` is imported, or immediately if it already has been."""
    if sys.modules.get(name) is not None:  # None is how a project forbids an import
        call()
    else:
        sys.meta_path.insert(0, _Finder(name, call))


class _Finder:
    """An import hook that calls a function after a module has been imported."""

    def __init__(self, name: str, call: Callable[[], object]) -> None:
        self._name = name
        self._call = call
        self._searching = False  # other hooks, such as those of APM agents, ask every finder in turn too

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec that the other finders produce, with a loader that also calls our function."""
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next((found for found in specs if found is not None), None)
        finally:
            self._searching = False
        if spec is not None and spec.loader is not None:
            spec.loader = _Loader(spec.loader, self._call)  # type: ignore[assignment]
        return spec


class _Loader:
    """Wraps a loader, which must not be changed: it may be a proxy, or load other modules too."""

    def __init__(self, loader: Any, call: Callable[[], object]) -> None:
        self._loader = loader
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        # Step aside, because pkg_resources and others choose what to do by the class of a module's loader.
        spec: Any = module.__spec__
        if spec is not None and spec.loader is self:
            spec.loader = self._loader
            module.__loader__ = self._loader
        self._loader.exec_module(module)
        self._call()


def _is_harmless(module: str) -> bool:
    """Return True if the driver's cooperative mode is enabled, or if no task has used it (``integrations/pycurl``)."""
    if module == "pycurl":
        curl = getattr(sys.modules[module], "Curl", None)
        return not getattr(curl, "has_blocked", False)
    if module == "oracledb":
        return bool(sys.modules[module].is_thin_mode())
    return False


def _thread_findings(before: Mapping[str, ModuleType]) -> Iterator[PatchFinding]:
    if "threading" not in before:
        return
    for thread in before["threading"].enumerate():
        if thread is not before["threading"].main_thread():
            yield PatchFinding("threading", f"thread {thread.name!r} was started before patching", "start it later")


def _capture_findings(
    before: Mapping[str, ModuleType], unpatched: Mapping[str, Mapping[str, Any]]
) -> Iterator[PatchFinding]:
    """Find third-party modules that were imported before patching and hold unpatched functions or locks."""
    replaced = {
        id(old): f"{module}.{name}"
        for module, names in unpatched.items()
        for name, old in names.items()
        if callable(old) and vars(before[module]).get(name) is not old
    }
    lock_types = unpatched["_thread"]["LockType"], unpatched["_thread"]["RLock"]
    for module_name, module in sorted(before.items()):
        if _is_exempt(module_name) or not isinstance(module, ModuleType):
            continue
        for name, value in list(vars(module).items()):
            if id(value) in replaced:
                problem = f"was imported before patching and holds the unpatched {replaced[id(value)]} as {name!r}"
                yield PatchFinding(module_name, problem, "import it after patching")
            elif isinstance(value, lock_types):
                problem = f"was imported before patching and holds the native lock {name!r}, which blocks every task"
                yield PatchFinding(module_name, problem, "import it after patching")


def _is_exempt(module: str) -> bool:
    """Return True if ``module`` may hold originals: the standard library gets patched, and the backends need them.

    So does ddtrace, for its native threads.
    """
    top = module.partition(".")[0]
    return top in sys.stdlib_module_names or top in (*GREEN_POOLS, "greenlet", "ddtrace")


def inherit_context_in_threads() -> None:
    """Make every new thread start with ``context_for_thread``, unless Python is set to let it inherit all variables.

    Up to Python 3.13 a green thread has the context of its greenlet. Later versions default to an empty context.
    """
    import threading  # neither of these may be imported before patching

    from greenworker.base.current import context_for_thread

    start: Any = threading.Thread.start
    if sys.version_info < (3, 14) or sys.flags.thread_inherit_context or hasattr(start, "greenworker_inherits"):
        return

    @functools.wraps(start)
    def inheriting(thread: Any) -> None:
        if thread._context is None:
            thread._context = context_for_thread()
        start(thread)

    inheriting.greenworker_inherits = True
    threading.Thread.start = inheriting
