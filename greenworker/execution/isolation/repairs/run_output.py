"""Keeps the log handlers and the redirected streams of a run to that run, as a process would.

Rules:

* A handler that a run creates and adds to a logger gets only that run's records while the run lasts.
* If it is still there when the run ends, it was set up lazily for all runs. It then gets the records that it has
  missed: the other runs found it in place, and so added none.
* If the code that adds it never removes a handler, that is known from the start, and those records pass at once.
  Passing them to any handler would put other tasks' lines in the log file of one job.
"""

from __future__ import annotations

import contextlib
import functools
import linecache
import logging
import re
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from typing import Any

from greenworker.base.current import running_request
from greenworker.execution.request import Request, current_request
from greenworker.service.logs import TaskFilter

logger = logging.getLogger(__name__)

MAX_MISSED_RECORDS = 10_000  # for each handler; the handlers of one logger hold the same objects
CREATOR = "greenworker_creator"  # the key of a task's id in a handler's ``__dict__``
REMOVAL = re.compile(r"removeHandler|\.handlers(\.(clear|pop|remove)|(\[:\])? = )")
FRAMEWORKS = sys.stdlib_module_names | {"celery", "greenworker"}

# How many redirections the current call has passed. A target may itself write to the ``sys.stdout`` that it has found.
DEPTH: ContextVar[int] = ContextVar("greenworker_redirect_depth", default=0)
STREAM_LOCK = threading.RLock()  # for the threads pool; nothing yields while it is held


class RunFilter(logging.Filter):
    """Passes the records of one run to ``handler``, and keeps the others."""

    def __init__(self, handler: logging.Handler, request: Request, output: RunOutput) -> None:
        super().__init__()
        self._output = output
        self._may_be_removed = _callers_remove_handlers()
        self.loggers: list[logging.Logger] = []  # to which the run has added the handler
        self._handler = handler
        self._request = request
        self._missed: deque[logging.LogRecord] = deque(maxlen=MAX_MISSED_RECORDS)
        self._label = TaskFilter()

    @property
    def is_attached(self) -> bool:
        return any(self._handler in each.handlers for each in self.loggers)

    def filter(self, record: logging.LogRecord) -> bool:
        request = current_request()
        if request is self._request:
            return True
        if not self._may_be_removed and not self._output.has_added(request, self.loggers):
            return True
        self._label.filter(record)  # its task is no longer known when it is formatted
        self._missed.append(record)
        return False

    def lift(self) -> None:
        """Let the handler serve all runs. If it is still attached, pass it what it has missed."""
        handler = self._handler
        handler.removeFilter(self)
        if not self.is_attached:
            return
        if len(self._missed) == MAX_MISSED_RECORDS:
            logger.warning(
                "Task %s has added the log handler %r, which gets only the last %d records that other tasks have "
                "logged during that run. Add handlers that are meant for all tasks at startup",
                self._request,
                handler,
                MAX_MISSED_RECORDS,
            )
        for record in self._missed:
            with handler.lock or contextlib.nullcontext():
                try:
                    Context().run(handler.emit, record)  # not ``handle``: the project's filters have seen it
                except Exception:  # in prefork, this would have failed the task that was logging
                    handler.handleError(record)


def _callers_remove_handlers() -> bool:
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    own = [frame for frame in frames if frame.f_globals.get("__name__", "").partition(".")[0] not in FRAMEWORKS]
    return any(_removes_handlers(frame.f_code.co_filename) for frame in own)


@functools.lru_cache(maxsize=1_000)
def _removes_handlers(path: str) -> bool:
    """Return whether any code in the file removes a log handler, or its source is missing."""
    lines = linecache.getlines(path)
    return not lines or any(map(REMOVAL.search, lines))


class RunOutput:
    """Knows the handlers that running tasks have added."""

    def __init__(self) -> None:
        self._filters: dict[Request | None, dict[int, RunFilter]] = {}  # by the id of the handler

    def intercept(self) -> None:
        """Patch logging and contextlib. Idempotent."""
        if not hasattr(logging.Logger.addHandler, "greenworker_watches"):
            self._intercept_handlers()
            _intercept_redirect(contextlib.redirect_stdout, "stdout")
            _intercept_redirect(contextlib.redirect_stderr, "stderr")

    def has_added(self, request: Request | None, loggers: list[logging.Logger]) -> bool:
        """Return whether the run has added a handler of its own to one of these loggers."""
        return any(target in loggers for each in self._filters.get(request, {}).values() for target in each.loggers)

    def _on_run_end(self, request: Request) -> None:
        for each in self._filters.pop(request).values():
            each.lift()

    def _intercept_handlers(self) -> None:
        original_init = logging.Handler.__init__
        original_add = logging.Logger.addHandler

        @functools.wraps(original_init)
        def initialize(handler: logging.Handler, *args: Any, **kwargs: Any) -> None:
            original_init(handler, *args, **kwargs)
            if (request := running_request()) is not None:
                vars(handler)[CREATOR] = request.id

        @functools.wraps(original_add)
        def add_handler(target: logging.Logger, hdlr: logging.Handler) -> None:
            request = running_request()
            # An older handler may also be in use elsewhere, as the console's is.
            if request is not None and getattr(hdlr, CREATOR, None) == request.id:
                self._restrict(hdlr, request).loggers.append(target)
            original_add(target, hdlr)

        add_handler.greenworker_watches = True  # type: ignore[attr-defined]
        logging.Handler.__init__ = initialize  # type: ignore[method-assign,assignment]
        logging.Logger.addHandler = add_handler  # type: ignore[method-assign,assignment]

    def _restrict(self, handler: logging.Handler, request: Request) -> RunFilter:
        if request not in self._filters:
            request.finalizers += (functools.partial(self._on_run_end, request),)
        # A long run may add and remove a handler for each item.
        earlier = self._filters.get(request, {})
        filters = {key: each for key, each in earlier.items() if each.is_attached or key == id(handler)}
        for key in earlier.keys() - filters.keys():
            earlier[key].lift()
        if id(handler) not in filters:
            filters[id(handler)] = RunFilter(handler, request, self)
            handler.addFilter(filters[id(handler)])
        self._filters[request] = filters
        return filters[id(handler)]


class RunStream:
    """Stands in for ``sys.stdout`` or ``sys.stderr`` while any run redirects it."""

    def __init__(self, original: Any) -> None:
        self.original = original
        self.targets: dict[Request | None, list[Any]] = {}  # the innermost last

    def __getattr__(self, name: str) -> Any:
        streams = [self.original, *self.targets.get(current_request(), ())]
        stream = streams[max(0, len(streams) - 1 - DEPTH.get())]
        if stream is None:  # as a target, it silences print
            return len if name == "write" else bool
        value = getattr(stream, name)
        return functools.partial(_call_deeper, value) if callable(value) else value


def _call_deeper(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    token = DEPTH.set(DEPTH.get() + 1)
    try:
        return method(*args, **kwargs)
    finally:
        DEPTH.reset(token)


@contextlib.contextmanager
def _redirected(name: str, target: Any, request: Request) -> Iterator[Any]:
    """Redirect the stream ``name`` of ``sys`` for one run."""
    with STREAM_LOCK:
        stream = getattr(sys, name)
        if not isinstance(stream, RunStream):
            stream = RunStream(stream)
            setattr(sys, name, stream)
        targets = stream.targets.setdefault(request, [])
        targets.append(target)
    try:
        yield target
    finally:
        with STREAM_LOCK:
            targets.pop()
            if not targets:
                del stream.targets[request]
            if not stream.targets and getattr(sys, name) is stream:
                setattr(sys, name, stream.original)


def _intercept_redirect(manager: Any, name: str) -> None:
    """Patch one of contextlib's classes in place, because the project has already imported it."""
    original_init = manager.__init__
    original_enter = manager.__enter__
    original_exit = manager.__exit__

    def initialize(self: Any, new_target: Any) -> None:
        original_init(self, new_target)
        self.greenworker_target = new_target
        self.greenworker_entered = []  # it is reentrant

    def enter(self: Any) -> Any:
        request = running_request()
        if request is None or not hasattr(self, "greenworker_entered"):  # it is older than this patch
            return original_enter(self)
        block = _redirected(name, self.greenworker_target, request)
        self.greenworker_entered.append(block)
        return block.__enter__()

    def leave(self: Any, *exc_info: Any) -> None:
        if getattr(self, "greenworker_entered", None):
            self.greenworker_entered.pop().__exit__(None, None, None)
        else:
            original_exit(self, *exc_info)

    manager.__init__ = initialize
    manager.__enter__ = enter
    manager.__exit__ = leave
