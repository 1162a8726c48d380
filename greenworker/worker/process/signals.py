"""How the worker handles signals: nothing runs in the signal handler itself, a thread of its own acts on them.

The interpreter writes the number of each signal to a descriptor (``signal.set_wakeup_fd``). The guardian's native
thread reads it, sets its deadline, and passes the number on to the listener's thread, which acts. That thread is green
in a patched process, so the same code serves patched and unpatched ones.

Tasks share the process with all this, so ``HandlerGuard`` keeps them from replacing it, and what their own handlers
raise from whoever happens to run at that moment.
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
from greenworker.base.threads import keep_running
from greenworker.execution.request import Request
from greenworker.service.early_signals import END_SIGNALS, HARMLESS, EarlySignals, on_terminal
from greenworker.watchdog.guardian import Guardian
from greenworker.watchdog.preemption import SIGNAL, is_interruptible

logger = logging.getLogger(__name__)

_C_MODULE: Any = signal._signal  # type: ignore[attr-defined]  # its functions do what those of signal are asked for
NAMED = frozenset(signal.Signals)
NO_SIGNAL = 255  # as the number of a signal: there is something to report
LISTEN_TIMEOUT = 60.0  # seconds in one wait; a signal, or the end of the guardian, ends it at once


class End(enum.Enum):
    """How a worker is asked to end."""

    WARM = "warm"
    COLD = "cold"


WORK_SIGNALS = (signal.SIGTSTP, signal.SIGCONT)  # take no new work; take work again
OTHER_SIGNALS = (signal.SIGUSR1, *HARMLESS)  # the app and its tasks may have handlers for these
IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)  # each of them tells one task that it could not write


class Hangup(enum.Enum):
    """What a HUP means."""

    IGNORED = "ignored"  # as ``nohup`` has it
    ENDS = "ends"  # the terminal is gone
    RESTARTS = "restarts"  # somebody wants new code and settings, or new log files

    @classmethod
    def now(cls) -> Hangup:
        """What it means for this process. Ask at its start: later its terminal may be gone."""
        if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
            return cls.IGNORED
        return cls.ENDS if on_terminal() else cls.RESTARTS


class EndSignals:
    """What each signal asks for: TERM and the first INT a warm shutdown, QUIT and every later INT a cold one. HUP asks
    for a warm one if that is its meaning.

    It counts the INTs, so whoever listens to signals needs an object of its own.
    """

    def __init__(self, hangup: Hangup = Hangup.RESTARTS) -> None:
        self._hangup = hangup
        self._interrupted = False

    def asks_for(self, signum: signal.Signals) -> End | None:
        """The shutdown that a signal asks for; None if it asks for none."""
        if signum is signal.SIGHUP and self._hangup is Hangup.ENDS:
            return End.WARM
        if signum not in END_SIGNALS:
            return None
        if signum is signal.SIGQUIT or (signum is signal.SIGINT and self._interrupted):
            return End.COLD
        self._interrupted = self._interrupted or signum is signal.SIGINT
        return End.WARM


class SignalListener:
    """Calls ``action(signum)`` from its own thread for each of ``signals`` that comes, and of OTHER_SIGNALS if nobody
    else handles it.

    A context manager, to be entered in the main thread. On exit it restores the old handlers, unless the process was
    told to end: then ours stay, so that another TERM in its last moments cannot kill it and spoil its exit code.
    """

    def __init__(
        self, signals: Iterable[signal.Signals], action: Callable[[signal.Signals], None], guardian: Guardian
    ) -> None:
        self._signals = tuple(signals)
        self._action = action
        self._guardian = guardian
        self._old_handlers: dict[signal.Signals, Any] = {}
        self._old_wakeup_fd = -1
        self._ignored: set[signal.Signals] = set()  # written by the listener's thread
        self._guard = HandlerGuard(self._signals, guardian.pass_on)

    def __enter__(self) -> SignalListener:
        reader, writer = socket.socketpair()
        reader.settimeout(LISTEN_TIMEOUT)
        wakeup_fd = self._guardian.start(writer.detach())
        self._old_wakeup_fd = signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)
        came_early: set[int] = set()
        for signum in (*self._signals, *OTHER_SIGNALS):
            old = signal.getsignal(signum)
            if isinstance(old, EarlySignals):
                came_early |= old.came & {signum}
            elif signum in OTHER_SIGNALS and old is not signal.SIG_DFL:
                continue  # the app's own
            elif callable(old) and old is not signal.default_int_handler:
                self._guard.tell(signum.name)
            self._old_handlers[signum] = signal.signal(signum, _queued)
        self._guard.begin(wakeup_fd)
        threading.Thread(target=self._listen, args=(reader,), name="signals", daemon=True).start()
        for number in came_early:
            self._guardian.pass_on(number)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._guard.end()
        if self._guardian.counting:
            return
        for signum, handler in self._old_handlers.items():
            signal.signal(signum, handler)
        signal.set_wakeup_fd(self._old_wakeup_fd)
        self._guardian.stop()  # it closes what the listener reads from

    def _listen(self, reader: socket.socket) -> None:
        with reader:
            keep_running("signals", lambda: self._receive(reader))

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
            self._guardian.heard()
            self._guard.report()
            for number in numbers:
                # Signals that others handle are written there, too.
                if number in self._old_handlers and signal.getsignal(number) is _queued:
                    self._act(signal.Signals(number))

    def _act(self, signum: signal.Signals) -> None:
        if signum in HARMLESS:  # a task's timer may send one every millisecond
            level = logging.DEBUG if signum in self._ignored else logging.WARNING
            self._ignored.add(signum)
            logger.log(level, "Received %s, for which nobody has a handler: ignored", signum.name)
            return
        logger.info("Received %s", signum.name)
        try:
            self._action(signum)
        except Exception:  # the thread must live on: the next signal may be the one that ends the process
            logger.exception("Acting on %s failed", signum.name)


class HandlerGuard:
    """Keeps the handlers of ``signals``, and the wake-up descriptor, as they are when it begins.

    Tasks replace them, to clean up when their process is ended. That is harmless where a process runs one task, but
    here the worker could no longer be stopped. A task that tries gets no error, or it would fail; the log says it once.

    Tasks may handle all other signals. But none gets back its default if that would end the process, and what a handler
    raises reaches the task that has installed it, or the log (``OwnHandler``).
    """

    def __init__(self, signals: Iterable[signal.Signals], pass_on: Callable[[int], None]) -> None:
        """``pass_on`` has the signal listener's thread call ``report``."""
        self._signals = frozenset((*signals, SIGNAL))
        self._pass_on = pass_on
        self._told: set[tuple[str | None, str]] = set()  # at most one for each task and signal
        self._raised: deque[tuple[OwnHandler, int, BaseException]] = deque(maxlen=100)
        self._process = -1
        self._originals: dict[tuple[Any, str], Any] = {}
        self._wakeup_fd = -1

    def begin(self, wakeup_fd: int) -> None:
        """Guard the handlers that are installed now, and ``wakeup_fd``."""
        self._process, self._wakeup_fd = os.getpid(), wakeup_fd
        # Those that signal.signal and signal.getsignal call, so that it does not matter who has imported these before.
        self._replace(_C_MODULE, "signal", self._handle)
        self._replace(_C_MODULE, "getsignal", self._installed)
        self._replace(signal, "set_wakeup_fd", self._wake)
        self._replace(faulthandler, "register", self._register)
        self._replace(faulthandler, "dump_traceback_later", self._dump_later)
        for signum in signal.Signals:  # the app's
            handler = signal.getsignal(signum)
            if signum not in self._signals and callable(handler) and handler is not _queued:
                signal.signal(signum, handler)
        os.register_at_fork(after_in_child=self._leave_child_alone)

    def end(self) -> None:
        """Let everybody install handlers again."""
        for (module, name), original in self._originals.items():
            setattr(module, name, original)
        self._process = -1

    def _replace(self, module: Any, name: str, function: Any) -> None:
        self._originals[module, name] = getattr(module, name)
        setattr(module, name, function)

    def _leave_child_alone(self) -> None:
        """In a forked child: it may do what it likes, and its signals must not be written to our descriptor."""
        if self._process < 0:
            return
        self.end()
        signal.set_wakeup_fd(-1)
        request = CURRENT.get()
        run = request.run if isinstance(request, Request) else None
        if run is not None:
            kind: Any = type(run)
            ends = {"__slots__": (), "interruptible": property(lambda run: False, _end_child)}
            run.__class__ = type(kind.__name__, (kind,), ends)
        for signum in signal.Signals:
            handler = signal.getsignal(signum)
            if isinstance(handler, OwnHandler):
                signal.signal(signum, handler.function)
            elif handler is _queued:
                signal.signal(signum, signal.default_int_handler if signum is signal.SIGINT else signal.SIG_DFL)

    def _handle(self, signum: int, handler: Any) -> Any:
        installed = self._installed(signum)
        if signum in self._signals:
            if handler is not installed:  # else somebody puts back what we have answered
                self.tell(signal.Signals(signum).name)
            return installed
        if handler == signal.SIG_DFL and signum in OTHER_SIGNALS:
            handler = _queued
        elif handler == signal.SIG_DFL and signum in IGNORED_BY_PYTHON:
            return installed
        elif callable(handler) and handler is not _queued:
            if signum == signal.SIGALRM:
                self._advise()
            handler = OwnHandler(handler, CURRENT.get(), self._note)
        self._originals[_C_MODULE, "signal"](signum, handler)
        return installed

    def _installed(self, signum: int) -> Any:
        handler = self._originals[_C_MODULE, "getsignal"](signum)
        return handler.function if isinstance(handler, OwnHandler) else handler

    def _wake(self, fd: int, *, warn_on_full_buffer: bool = True) -> int:
        if fd not in {-1, self._wakeup_fd}:
            self.tell("signals through set_wakeup_fd")
        return self._wakeup_fd

    def _register(self, signum: int, *args: Any, **kwargs: Any) -> None:
        if signum in self._signals:
            self.tell(f"{signal.Signals(signum).name} through faulthandler")
        else:
            self._originals[faulthandler, "register"](signum, *args, **kwargs)

    def _dump_later(self, timeout: float, repeat: bool = False, file: Any = None, exit: bool = False) -> None:
        """Writes the traceback, but a task cannot have the process end with it."""
        if exit and worker_context() is not None:
            self._tell_once(
                "faulthandler",
                "%s wants to end the process when it takes too long. Others run here, too, so only the traceback is "
                "written. To end the task, use its time_limit",
            )
            exit = False
        more = {} if file is None else {"file": file}
        self._originals[faulthandler, "dump_traceback_later"](timeout, repeat=repeat, exit=exit, **more)

    def tell(self, what: str) -> None:
        """Log, once, that the task that runs here does not get what it wants."""
        self._tell_once(
            what,
            f"%s wants to handle {what}. The worker keeps its own handler, or it could not be stopped; the other is "
            "never called. To clean up when the worker stops, use try/finally",
        )

    def _advise(self) -> None:
        if worker_context() is not None:
            self._tell_once(
                "SIGALRM",
                "%s handles SIGALRM. All tasks share the process's one alarm, so each new one replaces that of another "
                "task. To limit the time of a task, use its soft_time_limit",
            )

    def _tell_once(self, what: str, text: str) -> None:
        context = worker_context()
        task = context.task if context is not None else None
        if (task, what) not in self._told:
            self._told.add((task, what))
            logger.warning(text, f"Task {task}" if task else "Code outside of tasks")

    # --- what handlers raise ------------------------------------------------------------------------------------

    def _note(self, handler: OwnHandler, signum: int, exc: BaseException) -> None:
        """Called in a signal handler, which cannot log: it may have interrupted somebody who does."""
        self._raised.append((handler, signum, exc))
        self._pass_on(NO_SIGNAL)

    def report(self) -> None:
        """Log what handlers have raised."""
        while self._raised:
            handler, signum, exc = self._raised.popleft()
            name = signal.Signals(signum).name if signum in NAMED else f"signal {signum}"  # a real-time one
            advice = "soft_time_limit" if signum == signal.SIGALRM else "try/finally, and the worker's own signals"
            logger.error(
                "The handler that %s has installed for %s raised %s. %s. Signals are sent to the process, which all "
                "tasks share: use %s instead",
                *(handler.owner, name, type(exc).__name__, handler.fate, advice),
                exc_info=exc,
            )


class OwnHandler:
    """A handler of the app's or of a task's.

    Python calls handlers in the main thread, on the stack of whoever runs there: mostly the loop, or another task. What
    this one raises is raised in the task that has installed it, if that still runs, and else only logged.
    """

    def __init__(self, function: Any, run: object, note: Callable[[OwnHandler, int, BaseException], None]) -> None:
        """``run``: what CURRENT holds where it is installed."""
        self.function = function
        self.fate = ""
        self._request = run if isinstance(run, Request) else None
        self._note = note

    @property
    def owner(self) -> str:
        """Who has installed it, for log lines."""
        return f"task {self._request}" if self._request is not None else "the app"

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        try:
            self.function(signum, frame)
        except BaseException as exc:
            request = self._request
            run = None if request is None else request.run
            here = request is not None and is_interruptible(request, frame)
            reaches = here or (run is not None and run.interruptible and run.throw(exc))
            self.fate = "It is raised in that task" if reaches else "Nothing else comes of it"
            self._note(self, signum, exc)
            if here:
                raise


def _end_child(run: object, interruptible: bool) -> None:
    """End a child that a task has forked when it comes to the end of the body, where ``Run.interruptible`` is cleared.

    The task's message is the parent's to settle. The child exits as a program would that raised the same, or nothing.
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
    with contextlib.suppress(OSError):  # nobody reads it
        sys.stdout.flush()
    os._exit(code or 0)


def _queued(signum: int, frame: FrameType | None) -> None:
    """Does nothing: the interpreter has already written the signal's number to the wake-up descriptor."""
