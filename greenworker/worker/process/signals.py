"""The worker's signal handling. Nothing runs in the signal handler itself; a dedicated thread acts on signals.

The interpreter writes each signal's number to a descriptor (``signal.set_wakeup_fd``). The guardian's native thread
reads it, sets its deadline, and forwards the number to the listener thread, which acts on it. That thread is green in a
patched process, so the same code works with and without patching.

Tasks run in the same process, so ``HandlerGuard`` stops them from replacing this machinery, and keeps exceptions from
their own signal handlers out of whatever code happens to be running.
"""

from __future__ import annotations

import contextlib
import enum
import faulthandler
import logging
import os
import signal
import socket
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

from greenworker.app.context import CURRENT, worker_context
from greenworker.base.threads import run_with_restart
from greenworker.execution.request import Request
from greenworker.execution.watchdog.guardian import Guardian
from greenworker.execution.watchdog.preemption import SIGNAL, is_interruptible
from greenworker.service.early_signals import HARMLESS_SIGNALS, SHUTDOWN_SIGNALS, EarlySignals, on_terminal

logger = logging.getLogger(__name__)

_C_MODULE: Any = signal._signal  # type: ignore[attr-defined]  # the C functions behind the signal module
NAMED_SIGNALS = frozenset(signal.Signals)
NO_SIGNAL = 255  # a fake signal number, meaning that there is something to report
LISTEN_TIMEOUT = 60.0  # seconds per wait; a signal or the guardian's exit interrupts it


class ShutdownMode(enum.Enum):
    """The kind of shutdown that was requested."""

    WARM = "warm"
    COLD = "cold"


PAUSE_SIGNALS = (signal.SIGTSTP, signal.SIGCONT)  # stop consuming; resume consuming
OTHER_SIGNALS = (signal.SIGUSR1, *HARMLESS_SIGNALS)  # the app and its tasks may handle these
IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)  # each only means that one task's write failed


class HangupAction(enum.Enum):
    """What to do on SIGHUP."""

    IGNORED = "ignored"  # as under ``nohup``
    SHUTS_DOWN = "shuts down"  # the terminal has closed
    RESTARTS = "restarts"  # a request to reload code and settings, or to reopen log files

    @classmethod
    def detect(cls) -> HangupAction:
        """Return the action for this process. Call it at startup, because the terminal may be gone later."""
        if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
            return cls.IGNORED
        return cls.SHUTS_DOWN if on_terminal() else cls.RESTARTS


class ShutdownSignals:
    """Maps signals to shutdown modes.

    TERM and the first INT request a warm shutdown; QUIT and any later INT request a cold one. HUP requests a warm one
    if the terminal has closed. With ``term_is_cold``, TERM acts like QUIT. Without ``quit_is_cold``, both are warm.
    An instance counts INTs, so each listener needs its own.
    """

    def __init__(
        self, hangup: HangupAction = HangupAction.RESTARTS, *, term_is_cold: bool = False, quit_is_cold: bool = True
    ) -> None:
        self._hangup = hangup
        cold = (signal.SIGQUIT, signal.SIGTERM) if term_is_cold else (signal.SIGQUIT,)
        self._cold_signals = cold if quit_is_cold else ()
        self._interrupted = False

    def mode_for(self, signum: signal.Signals) -> ShutdownMode | None:
        """Return the shutdown mode that ``signum`` requests, or None."""
        if signum is signal.SIGHUP and self._hangup is HangupAction.SHUTS_DOWN:
            return ShutdownMode.WARM
        if signum not in SHUTDOWN_SIGNALS:
            return None
        if signum in self._cold_signals or (signum is signal.SIGINT and self._interrupted):
            return ShutdownMode.COLD
        self._interrupted = self._interrupted or signum is signal.SIGINT
        return ShutdownMode.WARM


class SignalListener:
    """Calls ``action(signum)`` in its own thread for each of ``signals``, and for any unhandled OTHER_SIGNALS.

    This is a context manager, and must be entered in the main thread. On exit it restores the previous handlers, unless
    the process is shutting down. Ours then stay installed, so that a late TERM cannot kill the process and change its
    exit code.
    """

    def __init__(
        self, signals: Iterable[signal.Signals], action: Callable[[signal.Signals], None], guardian: Guardian
    ) -> None:
        self._signals = tuple(signals)
        self._action = action
        self._guardian = guardian
        self._old_handlers: dict[signal.Signals, Any] = {}
        self._old_wakeup_fd = -1
        self._ignored: set[signal.Signals] = set()  # written by the listener thread
        self._guard = HandlerGuard(self._signals, guardian.inject)

    def __enter__(self) -> SignalListener:
        reader, writer = socket.socketpair()
        reader.settimeout(LISTEN_TIMEOUT)
        wakeup_fd = self._guardian.start(writer.detach())
        self._old_wakeup_fd = signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)
        received_early: set[int] = set()
        for signum in (*self._signals, *OTHER_SIGNALS):
            old = signal.getsignal(signum)
            if isinstance(old, EarlySignals):
                received_early |= old.received & {signum}
            elif signum in OTHER_SIGNALS and old is not signal.SIG_DFL:
                continue  # the app has its own handler
            elif callable(old) and old is not signal.default_int_handler:
                self._guard.warn_ignored(f"{signum.name} with a function in {getattr(old, '__module__', 'a library')}")
            self._old_handlers[signum] = signal.signal(signum, _queued)
        self._guard.install(wakeup_fd)
        threading.Thread(target=self._listen, args=(reader,), name="signals", daemon=True).start()
        for number in received_early:
            self._guardian.inject(number)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._guard.uninstall()
        if self._guardian.has_deadline:
            return
        for signum, handler in self._old_handlers.items():
            signal.signal(signum, handler)
        signal.set_wakeup_fd(self._old_wakeup_fd)
        self._guardian.stop()  # closes the socket that the listener reads from

    def _listen(self, reader: socket.socket) -> None:
        with reader:
            run_with_restart("signals", lambda: self._receive(reader))

    def _receive(self, reader: socket.socket) -> None:
        while True:
            try:
                numbers = reader.recv(64)
            except TimeoutError:
                continue
            except OSError:
                return
            if not numbers:
                return
            self._guardian.listener_ran()
            self._guard.report()
            for number in numbers:
                # Signals that other code handles are written to the descriptor too.
                if number in self._old_handlers and signal.getsignal(number) is _queued:
                    self._act(signal.Signals(number))

    def _act(self, signum: signal.Signals) -> None:
        if signum in HARMLESS_SIGNALS:  # a task's timer may send one every millisecond
            level = logging.DEBUG if signum in self._ignored else logging.WARNING
            self._ignored.add(signum)
            logger.log(level, "Ignoring %s, which has no handler", signum.name)
            return
        logger.info("Received %s", signum.name)
        try:
            self._action(signum)
        except Exception:  # the thread must survive: the next signal may be the shutdown request
            logger.exception("Failed to handle %s", signum.name)


class HandlerGuard:
    """Prevents changes to the handlers of ``signals`` and to the wakeup descriptor.

    Tasks replace them in order to clean up when their process is terminated. That is harmless with one task per
    process, but here it would make the worker unstoppable. An attempt is ignored and logged once; raising would fail
    the task.

    Tasks may handle any other signal, but cannot restore a default action that would kill the process. An exception
    from such a handler goes to the task that installed it, or to the log (``UserHandler``).
    """

    def __init__(self, signals: Iterable[signal.Signals], forward: Callable[[int], None]) -> None:
        """``forward`` makes the listener thread call ``report``."""
        self._signals = frozenset((*signals, SIGNAL))
        self._forward = forward
        self._warned: set[tuple[str | None, str]] = set()  # at most one entry per task and signal
        self._raised: deque[tuple[UserHandler, int, BaseException]] = deque(maxlen=100)
        self._pid = -1
        self._originals: dict[tuple[Any, str], Any] = {}
        self._wakeup_fd = -1

    def install(self, wakeup_fd: int) -> None:
        """Start guarding the currently installed handlers and ``wakeup_fd``."""
        self._pid, self._wakeup_fd = os.getpid(), wakeup_fd
        # Patch the functions that signal.signal and signal.getsignal call, so that earlier imports are covered too.
        self._replace(_C_MODULE, "signal", self._signal)
        self._replace(_C_MODULE, "getsignal", self._getsignal)
        self._replace(signal, "set_wakeup_fd", self._set_wakeup_fd)
        self._replace(faulthandler, "register", self._register)
        self._replace(faulthandler, "dump_traceback_later", self._dump_later)
        for signum in signal.Signals:  # wrap the app's existing handlers
            handler = signal.getsignal(signum)
            if signum not in self._signals and callable(handler) and handler is not _queued:
                signal.signal(signum, handler)
        os.register_at_fork(
            before=lambda: self._mask(signal.SIG_BLOCK),
            after_in_parent=lambda: self._mask(signal.SIG_UNBLOCK),
            after_in_child=self._reset_in_child,
        )

    def uninstall(self) -> None:
        """Stop guarding, so that any code can install handlers again."""
        for (module, name), original in self._originals.items():
            setattr(module, name, original)
        self._pid = -1

    def _replace(self, module: Any, name: str, function: Any) -> None:
        self._originals[module, name] = getattr(module, name)
        setattr(module, name, function)

    def _mask(self, how: int) -> None:
        """Block signals during a fork. One that reached the child before its reset would shut the worker down."""
        if self._pid >= 0:
            signal.pthread_sigmask(how, self._signals)

    def _reset_in_child(self) -> None:
        """Restore normal signal handling in a forked child, whose signals must not reach our wakeup descriptor."""
        if self._pid < 0:
            return
        self.uninstall()
        signal.set_wakeup_fd(-1)
        request = CURRENT.get()
        run = request.run if isinstance(request, Request) else None
        if run is not None:
            run_class: Any = type(run)
            overrides = {"__slots__": (), "interruptible": property(lambda run: False, exit_forked_process)}
            run.__class__ = type(run_class.__name__, (run_class,), overrides)
        for signum in signal.Signals:
            handler = signal.getsignal(signum)
            if isinstance(handler, UserHandler):
                signal.signal(signum, handler.function)
            elif handler is _queued:
                signal.signal(signum, signal.default_int_handler if signum is signal.SIGINT else signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._signals)

    def _signal(self, signum: int, handler: Any) -> Any:
        installed = self._getsignal(signum)
        if signum in self._signals:
            if handler is not installed:  # otherwise the caller is just restoring the handler we returned
                self.warn_ignored(signal.Signals(signum).name)
            return installed
        if handler == signal.SIG_DFL and signum in OTHER_SIGNALS:
            handler = _queued
        elif handler == signal.SIG_DFL and signum in IGNORED_BY_PYTHON:
            return installed
        elif callable(handler) and handler is not _queued:
            if signum == signal.SIGALRM:
                self._warn_about_alarm()
            handler = UserHandler(handler, CURRENT.get(), self._record_exception)
        self._originals[_C_MODULE, "signal"](signum, handler)
        return installed

    def _getsignal(self, signum: int) -> Any:
        handler = self._originals[_C_MODULE, "getsignal"](signum)
        return handler.function if isinstance(handler, UserHandler) else handler

    def _set_wakeup_fd(self, fd: int, *, warn_on_full_buffer: bool = True) -> int:
        if fd not in {-1, self._wakeup_fd}:
            self.warn_ignored("signals through set_wakeup_fd")
        return self._wakeup_fd

    def _register(self, signum: int, *args: Any, **kwargs: Any) -> None:
        if signum in self._signals:
            self.warn_ignored(f"{signal.Signals(signum).name} through faulthandler")
        else:
            self._originals[faulthandler, "register"](signum, *args, **kwargs)

    def _dump_later(self, timeout: float, repeat: bool = False, file: Any = None, exit: bool = False) -> None:
        """Dump the traceback as requested, but do not let a task make the process exit."""
        if exit and worker_context() is not None:
            self._warn_once(
                "faulthandler",
                "%s asked faulthandler to exit the process on timeout. Other tasks share the process, so only the "
                "traceback will be written. To terminate the task, set its time_limit",
            )
            exit = False
        more = {} if file is None else {"file": file}
        self._originals[faulthandler, "dump_traceback_later"](timeout, repeat=repeat, exit=exit, **more)

    def warn_ignored(self, what: str) -> None:
        """Warn, once, that the current task's attempt to handle ``what`` is ignored."""
        self._warn_once(
            what,
            f"%s tried to handle {what}. The worker needs its own handler in order to shut down, so the new one will "
            "never be called. To clean up when the worker stops, use try/finally",
        )

    def _warn_about_alarm(self) -> None:
        if worker_context() is not None:
            self._warn_once(
                "SIGALRM",
                "%s handles SIGALRM. All tasks share the process's single alarm, so each new alarm cancels another "
                "task's. To limit a task's run time, set its soft_time_limit",
            )

    def _warn_once(self, what: str, text: str) -> None:
        context = worker_context()
        task = context.task if context is not None else None
        if (task, what) not in self._warned:
            self._warned.add((task, what))
            logger.warning(text, f"Task {task}" if task else "Code outside of tasks")

    # --- exceptions from handlers -----------------------------------------------------------------------------------

    def _record_exception(self, handler: UserHandler, signum: int, exc: BaseException) -> None:
        """Queue an exception for ``report``. A signal handler cannot log: it may have interrupted a logging call."""
        self._raised.append((handler, signum, exc))
        self._forward(NO_SIGNAL)

    def report(self) -> None:
        """Log the exceptions that signal handlers have raised."""
        while self._raised:
            handler, signum, exc = self._raised.popleft()
            name = signal.Signals(signum).name if signum in NAMED_SIGNALS else f"signal {signum}"  # a real-time signal
            advice = "soft_time_limit" if signum == signal.SIGALRM else "try/finally or the worker's own signals"
            logger.error(
                "The handler that %s installed for %s raised %s. %s. Signals are sent to the process, which all "
                "tasks share: use %s instead",
                handler.owner,
                name,
                type(exc).__name__,
                handler.outcome,
                advice,
                exc_info=exc,
            )


class UserHandler:
    """Wraps a signal handler that the app or a task installed.

    Python runs handlers in the main thread, on top of whatever is running there, usually the loop or another task. An
    exception from this handler is raised in the task that installed it if that task is still running, and is otherwise
    only logged.
    """

    def __init__(
        self, function: Any, run: object, record_exception: Callable[[UserHandler, int, BaseException], None]
    ) -> None:
        """``run`` is the value of CURRENT at the time of installation."""
        self.function = function
        self.outcome = ""
        self._request = run if isinstance(run, Request) else None
        self._record_exception = record_exception

    @property
    def owner(self) -> str:
        """Who installed the handler, for log lines."""
        return f"task {self._request}" if self._request is not None else "the app"

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        try:
            self.function(signum, frame)
        except BaseException as exc:
            request = self._request
            run = None if request is None else request.run
            in_owner = request is not None and is_interruptible(request, frame)
            delivered = in_owner or (run is not None and run.interruptible and run.throw(exc))
            self.outcome = "The exception is raised in that task" if delivered else "The exception is ignored"
            self._record_exception(self, signum, exc)
            if in_owner:
                raise


def exit_forked_process(run: object, interruptible: bool) -> None:
    """Exit a task's forked child once it leaves the task body, which is when ``Run.interruptible`` is cleared.

    Only the parent may settle the task's message. The child exits like a program that had raised the same exception, or
    returned normally.
    """
    if interruptible:
        return
    exc = sys.exception()
    code = exc.code if isinstance(exc, SystemExit) else int(exc is not None)
    if not isinstance(code, int | None):
        print(code, file=sys.stderr)
        code = 1
    elif exc is not None and not isinstance(exc, SystemExit):
        traceback.print_exception(exc)
    with contextlib.suppress(OSError):  # stdout has no reader
        sys.stdout.flush()
    os._exit(code or 0)


def _queued(signum: int, frame: FrameType | None) -> None:
    """Do nothing: the interpreter has already written the signal's number to the wakeup descriptor."""
