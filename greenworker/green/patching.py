"""Patches the standard library for green threads, and finds modules that will block them all the same.

The rule this file keeps: it is imported before anything is patched, so it must not import anything that uses sockets,
locks or threads. gevent and eventlet are imported inside functions.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

from greenworker.errors import PatchError

GREEN_POOLS = ("gevent", "eventlet")
POOLS = (*GREEN_POOLS, "threads", "solo")

# Both libraries replace names inside these modules. So `import socket` before patching is harmless, but `from socket
# import socket` keeps the unpatched class.
PATCHED_MODULES = (
    "_thread", "os", "queue", "select", "selectors", "signal", "socket", "ssl", "subprocess", "threading", "time",
)  # fmt: skip


class Finding(NamedTuple):
    """Something that may block all tasks of the process: the module, the problem, and what to do about it."""

    module: str
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.module}: {self.problem}; {self.remedy}"


class Audit(NamedTuple):
    """What ``patch`` found. ``early``: standard modules that were imported before patching, which is harmless."""

    pool: str
    findings: tuple[Finding, ...] = ()
    early: tuple[str, ...] = ()


class Driver(NamedTuple):
    """A library that waits for the network in C code, which patching cannot change.

    ``mended_by``: if one of these modules is loaded, the library's own green mode is on.
    """

    module: str
    remedy: str
    mended_by: tuple[str, ...] = ()


DRIVERS = (
    Driver("psycopg2", "install psycogreen: greenworker switches it on"),
    Driver("MySQLdb", "use PyMySQL, which is Python and is patched"),
    Driver("_mysql_connector", "connect with use_pure=True"),
    Driver("confluent_kafka", "use kafka-python, or call it with poll(0) and time.sleep between"),
    Driver(
        "grpc",
        "call grpc.experimental.{pool}.init_{pool}() before the first channel is made",
        ("grpc.experimental.gevent", "grpc.experimental.eventlet"),
    ),
    Driver("cx_Oracle", "use oracledb in its thin mode"),
    Driver("oracledb", "do not call init_oracle_client(): the thin mode is Python and is patched"),
    Driver("pyodbc", "run its tasks in a worker with the pool 'threads'"),
    Driver("pymssql", "hand pymssql.set_wait_callback() a green wait, or run its tasks with the pool 'threads'"),
    Driver("ibm_db", "run its tasks in a worker with the pool 'threads'"),
    Driver("pylibmc", "use pymemcache, which is Python and is patched"),
    Driver("pycurl", "use requests or httpx, which are Python and are patched"),
    Driver("zmq", "import zmq.green in its place", ("zmq.green",)),
)


def patch(pool: str) -> Audit:
    """Patch the process for ``pool``, the name of a pool; returns what was imported too early.

    For pools without green threads it does nothing. Raises ValueError if there is no such pool.
    """
    if pool not in POOLS:
        raise ValueError(f"no pool is called {pool!r}; there are: {', '.join(POOLS)}")
    if pool not in GREEN_POOLS:
        return Audit(pool)
    before = dict(sys.modules)
    unpatched = {name: dict(vars(before[name])) for name in PATCHED_MODULES if name in before}
    findings = list(_thread_findings(before))
    findings += _patch_gevent() if pool == "gevent" else _patch_eventlet()
    findings += _capture_findings(before, unpatched)
    call_when_imported("asyncio", functools.partial(_mend_asyncio, pool))
    _mend_processes(pool)
    call_when_imported("uvloop", _replace_uvloop)
    call_when_imported("trio", _refuse_trio)
    return Audit(pool, tuple(findings), tuple(name for name in unpatched if name not in ALWAYS_LOADED))


@contextlib.contextmanager
def reading_packages_once() -> Iterator[None]:
    """While such a block runs, entry points are those that the first such block has found.

    gevent looks for plugins at each of its 25 steps of patching, and kombu at two imports. For each look, Python reads
    the metadata of all installed packages. With 70 packages that takes a sixth of the time from a worker's start until
    it is ready.
    """
    from importlib import metadata

    look = metadata.entry_points
    metadata.entry_points = _entry_points().select
    try:
        yield
    finally:
        metadata.entry_points = look


@functools.cache
def _entry_points() -> Any:
    from importlib import metadata

    return metadata.entry_points()


# The interpreter imports these before any code of ours runs.
ALWAYS_LOADED = ("_thread", "os", "time")


def blocking_drivers(pool: str) -> tuple[Finding, ...]:
    """Loaded libraries that block the whole process while they wait. Call it after the app was imported."""
    if pool not in GREEN_POOLS:
        return ()
    return tuple(
        Finding(driver.module, "waits for the network in C and blocks every task", driver.remedy.format(pool=pool))
        for driver in DRIVERS
        if driver.module in sys.modules
        and not any(name in sys.modules for name in driver.mended_by)
        and not _waits_green(driver.module)
    )


def check(findings: Iterable[Finding], strict: bool) -> None:
    """If ``strict`` and there are findings, raise a PatchError that names them all."""
    lines = [str(finding) for finding in findings]
    if lines and strict:
        raise PatchError("not everything is green, and [worker] strict is on:\n" + "\n".join(lines))


def _patch_gevent() -> list[Finding]:
    """Patch with gevent. Its warnings are returned as findings."""
    import warnings

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        from gevent import monkey

        with reading_packages_once():
            monkey.patch_all()
    _derive_classes()
    _mend_psycopg2()
    return [
        Finding("gevent", " ".join(str(warning.message).split()), "import it after patching")
        for warning in caught
        if issubclass(warning.category, monkey.MonkeyPatchWarning)
    ]


def _derive_classes() -> None:
    """Put empty subclasses in place of gevent's classes in C, whose methods could never be replaced.

    GeventLibrary.share_with_threads does so if native threads come to use them.
    """
    import queue
    import threading

    for module, names in (queue, ("SimpleQueue", "Queue", "LifoQueue", "PriorityQueue")), (threading, ("Event",)):
        for name in names:
            derived = type(name, (getattr(module, name),), {"__slots__": (), "__module__": module.__name__})
            setattr(module, name, derived)


def _patch_eventlet() -> list[Finding]:
    """Patch with eventlet, which also patches psycopg2."""
    import warnings

    with warnings.catch_warnings():
        # eventlet warns at import that its maintainers are retiring it. The reference page for `pool` says so, too. A
        # worker that warned about its operator's choice at every start would teach people not to read warnings.
        warnings.simplefilter("ignore")
        import eventlet
        from eventlet import patcher

    # eventlet gets the original of a module by importing it again. Done for `selectors` now, because the patched
    # `select` has no epoll any more, so that `original` could not return a selector with epoll later.
    patcher.original("selectors")
    if sys.version_info >= (3, 13):
        import threading

        # The function's defaults have a lock that eventlet cannot replace there, and would report at every start.
        end_of_dummy: Any = threading._DeleteDummyThreadOnDel.__del__  # type: ignore[attr-defined]
        end_of_dummy.__defaults__ = None
        eventlet.monkey_patch()
        end_of_dummy.__defaults__ = threading._active_limbo_lock, threading._active  # type: ignore[attr-defined]
        _mend_joins()
    else:
        eventlet.monkey_patch()
    return []


def _mend_joins() -> None:
    """Have ``Thread.join`` return when its time is over. eventlet's way for Python 3.13 and later raises a Timeout."""
    import eventlet
    from eventlet.green import thread

    join = thread._ThreadHandle.join

    def returning(handle: Any, timeout: float | None = None) -> None:
        if timeout is None:
            join(handle)
        else:
            eventlet.with_timeout(timeout, join, handle, timeout_value=None)

    thread._ThreadHandle.join = returning


def _mend_psycopg2() -> None:
    """Have psycopg2 let other greenlets run while it waits. It has a hook for this, which psycogreen fills for gevent.

    Either package may not be installed. To import psycopg2 at once would cost every worker 5 MB, and most do not use
    it.
    """
    call_when_imported("psycopg2", _switch_psycogreen_on)


def _switch_psycogreen_on() -> None:
    try:
        from psycogreen.gevent import patch_psycopg
    except ImportError:
        return
    patch_psycopg()


def _mend_asyncio(pool: str) -> None:
    from greenworker.green.aio.loops import mend
    from greenworker.green.backends import library

    mend(library(pool))


def _mend_processes(pool: str) -> None:
    from greenworker.green.processes import mend

    mend(pool, call_when_imported)


def _replace_uvloop() -> None:
    from greenworker.green.aio.loops import replace_uvloop

    replace_uvloop()


def _refuse_trio() -> None:
    """Have trio say that it cannot run here: it needs unpatched locks, and ``select.epoll``, which patching removes."""
    from types import SimpleNamespace

    def epoll() -> None:
        raise RuntimeError(
            "trio cannot run in a process with green threads: give this task a queue and a worker of its own, with "
            "[worker] pool = threads"
        )

    module: Any = sys.modules.get("trio._core._io_epoll")
    if module is not None:
        module.select = SimpleNamespace(**{**vars(module.select), "epoll": epoll})


def call_when_imported(name: str, call: Callable[[], None]) -> None:
    """Call it after the module ``name`` was imported: now, if it was, or right after its import."""
    if name in sys.modules:
        call()
    else:
        sys.meta_path.insert(0, _Finder(name, call))


class _Finder:
    """An import hook that calls a function after a module was imported."""

    def __init__(self, name: str, call: Callable[[], None]) -> None:
        self._name = name
        self._call = call

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Called by Python's import system. Returns the spec that the other finders have found, with our call added."""
        if name != self._name:
            return None
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next((found for found in others if found is not None), None)
        if spec is not None and spec.loader is not None:
            _call_after_loading(spec.loader, self._call)
        return spec


def _call_after_loading(loader: Any, call: Callable[[], None]) -> None:
    load = loader.exec_module

    def exec_module(module: ModuleType) -> None:
        load(module)
        call()

    loader.exec_module = exec_module


def _waits_green(module: str) -> bool:
    """Whether a driver has been set up to let other greenlets run while it waits, if it can."""
    if module == "psycopg2":
        from psycopg2.extensions import get_wait_callback

        return get_wait_callback() is not None
    if module == "oracledb":
        return bool(sys.modules[module].is_thin_mode())
    return False


def _thread_findings(before: Mapping[str, ModuleType]) -> Iterator[Finding]:
    if "threading" not in before:
        return
    for thread in before["threading"].enumerate():
        if thread is not before["threading"].main_thread():
            yield Finding("threading", f"the thread {thread.name!r} was started before patching", "start it later")


def _capture_findings(
    before: Mapping[str, ModuleType], unpatched: Mapping[str, Mapping[str, Any]]
) -> Iterator[Finding]:
    """Find modules outside the standard library that were imported early and so keep unpatched functions or locks."""
    replaced = {
        id(old): f"{module}.{name}"
        for module, names in unpatched.items()
        for name, old in names.items()
        if callable(old) and vars(before[module]).get(name) is not old
    }
    lock_types = _native_lock_types(unpatched)
    for module_name, module in sorted(before.items()):
        if _is_exempt(module_name) or not isinstance(module, ModuleType):
            continue
        for name, value in list(vars(module).items()):
            if id(value) in replaced:
                problem = f"was imported before patching and keeps the unpatched {replaced[id(value)]} as {name!r}"
                yield Finding(module_name, problem, "import it after patching")
            elif isinstance(value, lock_types):
                problem = f"was imported before patching and keeps the lock {name!r}, which blocks every task"
                yield Finding(module_name, problem, "import it after patching")


def _native_lock_types(unpatched: Mapping[str, Mapping[str, Any]]) -> tuple[type, ...]:
    names = unpatched["_thread"]
    return tuple(names[name] for name in ("LockType", "RLock") if isinstance(names.get(name), type))


def _is_exempt(module: str) -> bool:
    """Whether ``module`` may keep originals: the libraries patch standard modules, and need originals themselves."""
    top = module.partition(".")[0]
    return top in sys.stdlib_module_names or top in (*GREEN_POOLS, "greenlet")


def let_threads_inherit() -> None:
    """Have each thread start with a copy of the ``contextvars`` of the one that starts it.

    Up to Python 3.13 it has those of its greenlet; later ones give it an empty context, unless it is told otherwise.
    """
    import contextvars  # these two may not be imported before patching
    import threading

    start: Any = threading.Thread.start
    if sys.version_info < (3, 14) or hasattr(start, "greenworker_inherits"):
        return

    @functools.wraps(start)
    def inheriting(thread: Any) -> None:
        if thread._context is None:
            thread._context = contextvars.copy_context()
        start(thread)

    inheriting.greenworker_inherits = True
    threading.Thread.start = inheriting
