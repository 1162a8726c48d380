"""Makes the green objects that a project has created at import work with the native threads of a child process.

Rule: objects are changed in place, because the references to them cannot all be found. Conditions, semaphores, queues,
connection pools and executors are plain Python on top of locks, and need nothing.
"""

from __future__ import annotations

import _thread
import contextvars
import math
import select
import selectors
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from greenworker.base.catalog import guard
from greenworker.green.unpatching import after_undo, copy_function, forward_calls, native_of, on_undo, referrers

MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.000_05, 0.002  # seconds
READ = 1  # libev's event


def prepare(pool: str) -> None:
    """Have the objects converted once the patches are undone. Call right after patching."""
    import ssl

    green_classes = threading.Thread, threading.Timer, ssl.SSLContext
    green_event, green_socket = threading.Event, socket.socket
    green_lock = type(_thread.allocate_lock())  # Datadog's profiler wraps the locks of ``threading``
    green_thread_id = threading.get_ident()

    def reset_process() -> None:
        (_leave_gevent if pool == "gevent" else _leave_eventlet)(green_lock)
        _reset_threads()

    def convert() -> None:
        for green in green_classes:
            native = native_of(green)  # the module may have the project's replacement, such as truststore's
            if green is not native and isinstance(native, type) and issubclass(green, native):
                _rebind_wrapped_methods(green, native)
                for each in instances_of(green):
                    each.__class__ = native
                    if "sslsocket_class" in vars(each):
                        each.sslsocket_class = native_of(each.sslsocket_class)
        if green_event is not threading.Event and threading.Event.__module__ == "threading":
            _convert_events(green_event)
        _keep_asgiref_locals(green_thread_id)
        if (kombu := sys.modules.get("kombu.utils.compat")) is not None:
            vars(kombu)["_environment"] = None  # by which Celery chooses how to wait for results
        _restore_pollers()
        _fork_by_default()
        _pickle_sockets(green_socket)

    on_undo(reset_process)
    after_undo(convert)


def _restore_pollers() -> None:
    """Give back ``epoll`` and ``poll`` to modules that missed them at import, and chose ``select`` with its limit."""
    if not hasattr(select, "epoll"):  # the project has applied the patches again
        return
    if (eventio := sys.modules.get("kombu.utils.eventio")) is not None:
        vars(eventio)["epoll"] = select.epoll
    if (connection := sys.modules.get("multiprocessing.connection")) is not None:
        vars(connection)["_WaitSelector"] = selectors.PollSelector


def instances_of(*classes: type) -> list[Any]:
    """Return the objects of exactly these classes."""
    return [each for each in referrers(*classes) if type(each) in classes]


def _rebind_wrapped_methods(green: type, native: type) -> None:
    """Let the methods that wrapt has wrapped, and that were read from the green class, accept native instances.

    Sentry keeps ``Thread.start`` in that way. Given an instance of another class, wrapt passes None as the instance.
    """
    for each in referrers(green):
        if type(each) is dict and each.get("_self_owner") is green:  # wrapt without its C extension
            each["_self_owner"] = native
        elif type(each).__name__ == "BoundFunctionWrapper" and getattr(each, "_self_owner", None) is green:
            names = "instance", "wrapper", "enabled", "binding", "parent"
            arguments = [getattr(each, f"_self_{name}") for name in names]
            type(each).__init__(each, each.__wrapped__, *arguments, native)  # the attribute is read-only


def _leave_gevent(lock_class: Any) -> None:
    from gevent import get_hub, monkey
    from gevent.lock import BoundedSemaphore
    from gevent.socket import socket as green_socket

    monkey.saved.clear()  # libraries ask it whether the process is patched
    hooks = sys.modules["gevent.threading"]._ForkHooks
    for name in "before_fork_in_parent", "after_fork_in_child":  # they would give the main thread a greenlet's id
        forward_calls(getattr(hooks, name), lambda self: None)
    get_hub().loop.reset_sigchld()
    signal.signal(signal.SIGCHLD, signal.getsignal(signal.SIGCHLD) or signal.SIG_DFL)  # libev's reaps every process
    _poll_for_locks(lock_class, lambda lock: BoundedSemaphore.acquire(lock, False))
    wait_in_hub = green_socket._wait

    def wait(sock: Any, watcher: Any, timeout_exc: BaseException | None = None) -> None:
        if sock.hub is get_hub():
            wait_in_hub(sock, watcher, timeout_exc)
            return
        poll = select.poll()  # the socket belongs to another thread
        poll.register(sock.fileno(), select.POLLIN if watcher.events & READ else select.POLLOUT)
        if not poll.poll(None if sock.timeout is None else sock.timeout * 1000):
            raise timeout_exc or TimeoutError("timed out")

    green_socket._wait = wait


def _leave_eventlet(lock_class: Any) -> None:
    from eventlet import patcher

    patcher.already_patched.clear()  # libraries ask it whether the process is patched

    def try_acquire(lock: Any) -> bool:
        if lock.counter <= 0:  # threads cannot switch between this and the next line, which call nothing
            return False
        lock.counter -= 1
        return True

    _poll_for_locks(lock_class, try_acquire)


def _poll_for_locks(lock_class: Any, try_acquire: Callable[[Any], bool]) -> None:
    """Make green locks wait by polling. A native lock in their place would miss ``release`` methods bound earlier."""

    green_acquire = copy_function(lock_class.acquire, __name__, "acquire")

    def acquire(lock: Any, blocking: bool = True, timeout: float | None = -1) -> bool:
        if type(lock) is not lock_class:  # eventlet's semaphores have the same method
            return bool(green_acquire(lock, blocking, timeout))
        deadline = math.inf if timeout is None or timeout < 0 else time.monotonic() + timeout
        interval = MIN_POLL_INTERVAL
        while not try_acquire(lock):
            if not blocking or time.monotonic() >= deadline:
                return False
            time.sleep(interval)
            interval = min(2 * interval, MAX_POLL_INTERVAL)
        return True

    forward_calls(lock_class.acquire, acquire)


def _convert_events(green: Any) -> None:
    """Give gevent's events the methods of the standard class, which is their second base."""
    classes = [green]
    for each in classes:
        classes += each.__subclasses__()
    events = [(event, green.is_set(event)) for event in instances_of(*classes)]
    for name, method in vars(threading.Event).items():
        if callable(method):
            setattr(green, name, method)
    for event, is_set in events:
        threading.Event.__init__(event)
        if is_set:
            threading.Event.set(event)


def _keep_asgiref_locals(green_thread_id: int) -> None:
    """Keep values such as Django's script prefix and language. Recent versions of asgiref tag them with a thread id."""
    for variable, value in contextvars.copy_context().items():
        if variable.name.startswith("asgiref.") and getattr(value, "thread_id", None) == green_thread_id:
            value.thread_id = threading.get_ident()


def _fork_by_default() -> None:
    """Make ``fork`` the start method of ``multiprocessing``, unless the project has chosen one."""
    from multiprocessing import context

    if not guard.is_usable("multiprocessing_start"):
        return
    default: Any = context._default_context
    if default._actual_context is default._default_context:
        default._actual_context = None
    default._default_context = default.get_context("fork")


def _pickle_sockets(green: type) -> None:
    """Let ``multiprocessing`` send native sockets. On import, it has registered a reducer for the green class only."""
    for package in ("multiprocessing", "billiard"):
        pickler = getattr(sys.modules.get(f"{package}.reduction"), "ForkingPickler", None)
        if (reducer := getattr(pickler, "_extra_reducers", {}).get(green)) is not None and pickler is not None:
            pickler.register(socket.socket, reducer)


def _reset_threads() -> None:
    """Make the caller the main thread. As after any fork, the threads that had started count as finished."""
    module: Any = threading
    main = module.main_thread()
    for thread in module._dangling:
        for name in {"_handle", "_os_thread_handle"} & vars(thread).keys():  # Python 3.13 and later
            started = thread._started.is_set()
            setattr(thread, name, module._make_thread_handle(thread.ident) if started else module._ThreadHandle())
            if started:
                getattr(thread, name)._set_done()
    module._active.clear()
    vars(main).clear()
    module._MainThread.__init__(main)
