"""Records which lines of the package run, in every Python process that ``scripts/test --coverage`` starts.

A .pth file in .venv calls ``start`` as the interpreter starts, and scripts/lib/coverage_report.py reads the records.

This drives coverage.py's C tracer directly, because its usual way of starting in a subprocess does not fit a worker:

* Importing ``coverage`` imports threading, socket and sqlite3, which must wait until the worker has monkey-patched.
* It saves at exit, but tests end most workers with SIGKILL. Here a native thread saves every SAVE_INTERVAL.
* It traces only threads that ``threading`` starts, but the worker starts its native ones with ``_thread``.

The tracer is not a public interface, so setup.cfg pins coverage.py, and tests/unit/scripts/test_coverage.py runs it.

Limits:

* A process that a signal kills loses the lines of its last SAVE_INTERVAL.
* The functions that ``greenlet.settrace`` calls are never recorded, because greenlet turns tracing off for them.
* The tracer notices a greenlet switch only at the next call or return, so the few lines in between may count for the
  wrong file.
* Tracing makes code slower and adds a thread to each process, so a test that measures time, memory or threads may fail.
  So may the tests of how eventlet's slots are reused, and the test of the pytest plugin.
"""

from __future__ import annotations

import _signal
import _thread
import atexit
import os
import posix
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib.machinery import BuiltinImporter, ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

RECORDS_VARIABLE = "TESTS_COVERAGE_RECORDS"  # names the folder for the records; tests drop GREENWORKER_* variables
SAVE_INTERVAL = 0.1  # seconds; a save that finds no new lines only compares the sizes of sets
PACKAGE = os.path.realpath(f"{os.path.realpath(__file__)}/../../../../greenworker") + os.sep

_DO_NOTHING = tuple  # the tracer calls this twice for each call in the package, where a lambda would be slow
_start_untraced_thread = _thread.start_new_thread
_sleep = partial(time.sleep)  # the unpatched one; the worker would warn of a module that holds it directly


def start() -> None:
    """Record this process, with its threads and forks, until it ends."""
    if sys.gettrace() is not None:  # Python may read a .pth file twice
        return
    recorder = Recorder(os.environ[RECORDS_VARIABLE])
    recorder.wrap_thread_starts(_thread)
    sys.meta_path.insert(0, ThreadModuleImporter(recorder))
    sys.settrace = _ignoring_none(sys.settrace)
    for name in ("_exit", "execv", "execve"):
        setattr(os, name, recorder.saving_first(getattr(os, name)))
    atexit.register(recorder.stop)
    os.register_at_fork(after_in_child=recorder.start_saving)
    recorder.start_saving()
    recorder.trace_this_thread()


def wait_until_saved() -> None:
    """If coverage is being measured, give other processes the time to save. Call this before killing them."""
    if RECORDS_VARIABLE in os.environ:
        _sleep(2 * SAVE_INTERVAL)


class Recorder:
    """Collects the lines that run, and appends the new ones to a file for each process.

    It has no lock, which a fork or a signal handler could find taken. At worst, two threads save a line twice.
    """

    def __init__(self, folder: str) -> None:
        from greenlet import getcurrent

        self._folder = folder
        self._current_greenlet = getcurrent
        self._tracer_module = _load_tracer_module()
        self._lines: dict[str, set[int]] = {}  # by file; the tracers write it
        self._saved: dict[str, set[int]] = {}
        self._dispositions: dict[str, Any] = {}  # the tracers' cache of what ``_disposition`` has returned
        # A running tracer that is freed, as those of other threads would be in a fork, ends tracing in the current one.
        self._tracers: set[Any] = set()

    def trace_this_thread(self) -> Any:
        """Start a tracer for the calling thread, and return it."""
        tracer = self._tracer_module.CTracer()
        tracer.data = self._lines
        tracer.trace_arcs = False
        tracer.should_trace = self._disposition
        tracer.should_trace_cache = self._dispositions
        tracer.concur_id_func = self._current_greenlet  # gevent and eventlet both run on greenlets
        tracer.lock_data = _DO_NOTHING
        tracer.unlock_data = _DO_NOTHING
        tracer.should_start_context = None
        self._tracers.add(tracer)
        tracer.start()
        return tracer

    def stop(self) -> None:
        """Stop tracing, and save. Tracers ask for the current greenlet, which fails once Python is finalizing."""
        for tracer in self._tracers.copy():
            tracer.stop()
        self.save()

    def _disposition(self, filename: str, frame: object) -> Any:
        """Tell the tracer whether to record a file, and under which name."""
        disposition = self._tracer_module.CFileDisposition()
        disposition.source_filename = filename
        disposition.trace = filename.startswith(PACKAGE)
        disposition.file_tracer = None
        disposition.has_dynamic_filename = False
        return disposition

    def wrap_thread_starts(self, module: ModuleType) -> None:
        """Trace the threads that ``module``, a copy of ``_thread``, starts."""
        for name in ("start_new_thread", "start_joinable_thread"):  # the second is new in Python 3.13
            if hasattr(module, name):
                setattr(module, name, self._tracing(getattr(module, name)))

    def _tracing(self, start_thread: Callable[..., Any]) -> Callable[..., Any]:
        def start_traced(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            def run(*args: Any, **kwargs: Any) -> Any:
                tracer = self.trace_this_thread()
                try:
                    return function(*args, **kwargs)
                finally:
                    tracer.stop()
                    self._tracers.discard(tracer)

            return start_thread(run, *args, **kwargs)

        return start_traced

    def saving_first(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function that ends or replaces the process without running its exit handlers."""

        def save_and_call(*args: Any, **kwargs: Any) -> Any:
            self.save()
            return function(*args, **kwargs)

        return save_and_call

    def start_saving(self) -> None:
        """Start the thread that saves. It blocks all signals, so that it takes none that is meant for the worker."""
        mask = _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
        try:
            _start_untraced_thread(self._save_forever, ())
        finally:
            _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)

    def _save_forever(self) -> None:
        while True:
            _sleep(SAVE_INTERVAL)
            self.save()

    def save(self) -> None:
        """Append a row for each file that has new lines: its path, a tab, and the line numbers."""
        changed = {}
        rows = []
        for path, lines in self._lines.copy().items():
            saved = self._saved.get(path, frozenset())
            if len(lines) > len(saved):
                changed[path] = lines.copy()
                numbers = " ".join(map(str, changed[path] - saved))
                rows.append(f"{path}\t{numbers}\n")
        if not rows:
            return
        try:
            file = posix.open(f"{self._folder}/{posix.getpid()}", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
            try:
                posix.write(file, "".join(rows).encode())
            finally:
                posix.close(file)
        except OSError:
            return  # some tests use up the descriptors or change the user; the next save tries again
        self._saved.update(changed)


class ThreadModuleImporter:
    """An import hook for eventlet, which gets the unpatched ``_thread`` by importing a fresh copy of it."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != "_thread":
            return None
        return ModuleSpec(name, self, origin="built-in")

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return BuiltinImporter.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        BuiltinImporter.exec_module(module)
        self._recorder.wrap_thread_starts(module)


def _ignoring_none(settrace: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap ``sys.settrace``, with which gevent's thread pool would turn tracing off before each of its jobs."""

    def set_unless_none(function: Any) -> None:
        if function is not None:
            settrace(function)

    return set_unless_none


def _load_tracer_module() -> Any:
    """Return ``coverage.tracer`` without importing the package around it."""
    package = PathFinder.find_spec("coverage")
    spec = PathFinder.find_spec("coverage.tracer", package.submodule_search_locations)
    if spec is None:
        raise ImportError(f"expected coverage.py's C tracer in {package.origin}: install coverage from a wheel")
    module = spec.loader.create_module(spec)
    spec.loader.exec_module(module)
    return module
