"""Signals, which call a project's functions when something happens. The names are Celery's.

    @task_failure.connect
    def on_failure(sender, task_id, exception, **kwargs): ...

The connected functions, called receivers, are stored in the Signal objects below. Apart from the registry of shared
tasks, this is the package's only module-level state. It is needed because receivers are connected at import time,
before an App exists, and apply to every App in the process.

Where receivers run:

* ``task_prerun``, ``task_postrun``, ``task_success``, ``task_failure``, ``task_retry``, ``task_revoked`` and
  ``task_unknown``: in the task's slot, with its context. They may block.
* ``task_received`` and ``task_rejected``: in the consumer loop. Blocking delays all other messages.
* ``before_task_publish`` and ``after_task_publish``: wherever the message is published, which is in the caller of
  ``delay``, or in a worker thread for retries and links.
* ``worker_init``, ``worker_ready`` and ``worker_shutdown``: in the thread that starts and stops the worker.
* ``worker_shutting_down``: in a dedicated thread. They may block, but the shutdown does not wait for them.
* ``heartbeat_sent``: in the timer's greenlet or thread. Blocking delays all other timer calls.
* ``node_join`` and ``node_leave``: in the remote-control thread. Blocking delays remote control.
* ``node_lost`` and ``breaker_gave_up``: in a dedicated thread. They may block.

To avoid building arguments for nothing, code that sends a signal first checks for receivers (``if
task_prerun.receivers:``), or uses ``watch`` to learn when there are any.
"""

from __future__ import annotations

import inspect
import logging
import threading
import weakref
from collections.abc import Callable, Hashable
from typing import Any, overload

from greenworker.base.introspection import signature_of

__all__ = [
    "Signal",
    "after_task_publish",
    "before_task_publish",
    "breaker_gave_up",
    "heartbeat_sent",
    "node_join",
    "node_leave",
    "node_lost",
    "task_failure",
    "task_postrun",
    "task_prerun",
    "task_received",
    "task_rejected",
    "task_retry",
    "task_revoked",
    "task_success",
    "task_unknown",
    "worker_init",
    "worker_process_init",
    "worker_process_shutdown",
    "worker_ready",
    "worker_shutdown",
    "worker_shutting_down",
]

logger = logging.getLogger(__name__)

type Receiver = Callable[..., Any]
_Key = tuple[Hashable, Hashable]


class Signal:
    """Calls its receivers in the order in which they were connected.

    ``receivers`` is an immutable tuple that is replaced under the lock, so ``send`` can read it without locking. It is
    empty, and therefore falsy, if there are no receivers.
    """

    def __init__(self, name: str, *arguments: str) -> None:
        """``arguments`` names the keyword arguments of ``send`` other than ``sender``."""
        self.name = name
        self.arguments = arguments
        self.receivers: tuple[tuple[_Key, Callable[[], Receiver | None]], ...] = ()
        self._watchers: list[weakref.WeakMethod[Callable[[], None]]] = []
        # Reentrant, because a receiver may be garbage-collected while the lock is held, and removing it locks again.
        self._lock = threading.RLock()

    def __repr__(self) -> str:
        return f"<Signal {self.name}({', '.join(self.arguments)})>"

    @overload
    def connect[Connected: Receiver](
        self, receiver: Connected, sender: Any = None, weak: bool = True, dispatch_uid: Hashable = None
    ) -> Connected: ...

    @overload
    def connect[Connected: Receiver](
        self, receiver: None = None, sender: Any = None, weak: bool = True, dispatch_uid: Hashable = None
    ) -> Callable[[Connected], Connected]: ...

    def connect(
        self, receiver: Receiver | None = None, sender: Any = None, weak: bool = True, dispatch_uid: Hashable = None
    ) -> Any:
        """Call ``receiver(signal=..., sender=..., **arguments)`` on every ``send``, and return ``receiver``.

        Without ``receiver``, return a decorator. Raise ValueError if the receiver does not accept ``**kwargs``, since
        signals may gain arguments.

        * ``sender``: call the receiver only for this sender.
        * ``weak``: hold only a weak reference. A method is disconnected when its object is deleted, and a function with
          no other references is disconnected immediately.
        * ``dispatch_uid``: identifies the receiver; the default is the receiver itself. A receiver that is connected
          twice is called once.

        Celery's ``retry=True`` option is not supported: it retries a failing receiver forever, in the middle of a task.
        """
        if receiver is None:
            return lambda given: self.connect(given, sender, weak, dispatch_uid)
        if not _accepts_kwargs(receiver):
            raise ValueError(f"{self.name}: a receiver must accept **kwargs, and {receiver!r} does not")
        key = _key(receiver, sender, dispatch_uid)
        found = _weak_ref(receiver, lambda dead_ref: self._remove(key, dead_ref)) if weak else lambda: receiver
        with self._lock:
            alive = tuple(entry for entry in self.receivers if entry[1]() is not None)
            if all(other != key for other, _ in alive):
                self.receivers = (*alive, (key, found))
        self._notify_watchers()
        return receiver

    def disconnect(
        self, receiver: Receiver | None = None, sender: Any = None, weak: bool | None = None, dispatch_uid: Any = None
    ) -> bool:
        """Disconnect a receiver and return whether it was connected. ``weak`` is ignored, as in Celery."""
        return self._remove(_key(receiver, sender, dispatch_uid))

    def has_listeners(self, sender: Any = None) -> bool:
        """Return True if ``send`` would call any receivers for ``sender``."""
        return any(True for _ in self._live_receivers(sender))

    def send(self, sender: Any, **arguments: Any) -> list[tuple[Receiver, Any]]:
        """Call all receivers for ``sender``, and return ``(receiver, return value or exception)`` pairs.

        Exceptions are also logged.
        """
        return [(receiver, self._call(receiver, sender, arguments)) for receiver in self._live_receivers(sender)]

    def _call(self, receiver: Receiver, sender: Any, arguments: dict[str, Any]) -> Any:
        try:
            return receiver(signal=self, sender=sender, **arguments)
        except Exception as exc:  # a faulty receiver must not affect the task or other receivers
            logger.exception("Receiver %r of signal %s raised an exception", receiver, self.name)
            return exc

    def _live_receivers(self, sender: Any) -> list[Receiver]:
        wanted = (_identity(None), _identity(sender))
        found = [get() for (_, for_sender), get in self.receivers if for_sender in wanted]
        return [receiver for receiver in found if receiver is not None]

    def _remove(self, key: _Key, dead_ref: Any = None) -> bool:
        """Remove the receiver with ``key`` and return whether there was one.

        If the receiver was garbage-collected, ``dead_ref`` is its weak reference. A different receiver that has since
        been connected with the same key is then left in place.
        """
        with self._lock:
            kept = tuple(
                entry
                for entry in self.receivers
                if entry[0] != key or (dead_ref is not None and entry[1] is not dead_ref)
            )
            removed, self.receivers = len(kept) < len(self.receivers), kept
        self._notify_watchers()
        return removed

    def watch(self, changed: Callable[[], None]) -> None:
        """Call the method ``changed`` whenever ``receivers`` may have changed, for as long as its object is alive.

        This saves per-task code from checking for receivers every time.
        """
        self._watchers.append(weakref.WeakMethod(changed, self._watchers.remove))

    def _notify_watchers(self) -> None:
        for watcher in list(self._watchers):
            changed = watcher()
            if changed is not None:
                changed()


def _key(receiver: Receiver | None, sender: Any, dispatch_uid: Hashable) -> _Key:
    return dispatch_uid or _identity(receiver), _identity(sender)


def _identity(target: Any) -> Hashable:
    """Return the key that a receiver or sender is compared by: the value for strings, otherwise the identity.

    Every access to a bound method creates a new object, so methods are compared by their instance and function.
    """
    if isinstance(target, (str, bytes)):
        return target
    if hasattr(target, "__func__"):
        return id(getattr(target, "__self__", None)), id(target.__func__)
    return id(target)


def _weak_ref(receiver: Receiver, on_collected: Callable[[Any], object]) -> Callable[[], Receiver | None]:
    """Return a weak reference to ``receiver`` that calls ``on_collected`` when it is garbage-collected."""
    if inspect.ismethod(receiver):
        return weakref.WeakMethod(receiver, on_collected)
    return weakref.ref(receiver, on_collected)


def _accepts_kwargs(receiver: Receiver) -> bool:
    try:
        parameters = signature_of(receiver).parameters.values()
    except (TypeError, ValueError):  # C functions may have no signature; a wrong one fails when called
        return True
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)


# Sender: the task's name. ``body`` is (args, kwargs, embed). Changes that a ``before_task_publish`` receiver makes to
# body, headers or properties are included in the published message.
before_task_publish = Signal(
    "before_task_publish", "body", "exchange", "routing_key", "headers", "properties", "declare", "retry_policy"
)
after_task_publish = Signal("after_task_publish", "body", "exchange", "routing_key", "headers")

# Sender: the consumer.
task_received = Signal("task_received", "request")
task_unknown = Signal("task_unknown", "message", "exc", "name", "id")
task_rejected = Signal("task_rejected", "message", "exc")

# Sender: the task.
task_prerun = Signal("task_prerun", "task_id", "task", "args", "kwargs")
task_postrun = Signal("task_postrun", "task_id", "task", "args", "kwargs", "retval", "state")
task_success = Signal("task_success", "result", "runtime")
task_failure = Signal("task_failure", "task_id", "exception", "args", "kwargs", "traceback", "einfo")
task_retry = Signal("task_retry", "request", "reason", "einfo")
task_revoked = Signal("task_revoked", "request", "terminated", "signum", "expired")

# Sender: the worker, except for ``worker_ready`` (the consumer) and ``worker_shutting_down`` (the node name).
worker_init = Signal("worker_init")
worker_ready = Signal("worker_ready")
heartbeat_sent = Signal("heartbeat_sent")
worker_shutting_down = Signal("worker_shutting_down", "sig", "how", "exitcode")
worker_shutdown = Signal("worker_shutdown")

# Sender: the node name. Sent in each process that runs tasks: every child process, and the worker unless all its tasks
# run in children.
worker_process_init = Signal("worker_process_init")
worker_process_shutdown = Signal("worker_process_shutdown", "pid", "exitcode")

# Not in Celery. Sender: the name of another node that started, stopped, or stopped sending heartbeats.
node_join = Signal("node_join", "pid")
node_leave = Signal("node_leave", "pid")
node_lost = Signal("node_lost", "pid")

# Not in Celery. Sender: the name of the task whose failure has made a circuit breaker give up. ``key`` is the value of
# its key, or None; ``error`` is a text, and ``failing_since`` an aware UTC datetime. Only one worker sends it.
breaker_gave_up = Signal("breaker_gave_up", "key", "error", "failing_since")
