"""The hub step: kombu's event loop, and the waiter through which the consumer loop drives it.

It is used only if the pool is not green and the broker's transport is asynchronous. While the consumer waits on its
socket, the hub runs and serves anything else that is registered with it, for example by a Celery project's boot steps.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.bootsteps import Step
from greenworker.broker.drivers import driver_class_for
from greenworker.green.base import Backend, LoopWaiter

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController


def reason_for_no_hub(pool_is_green: bool, broker_url: str) -> str | None:
    """Return a short reason why the worker has no hub, or None if it has one."""
    if pool_is_green:
        return "the pool is green"
    if not driver_class_for(broker_url).has_hub:
        return "the broker's transport is not asynchronous"
    return None


class HubStep(Step["WorkController"]):
    """Provides kombu's event loop as ``worker.hub``, if the pool is not green and the broker supports it."""

    name: ClassVar[str] = "hub"
    requires: ClassVar[tuple[str, ...]] = ("timer",)

    def include_if(self, parent: WorkController) -> bool:
        return reason_for_no_hub(parent.capabilities.green, parent.settings.broker.url[0]) is None

    def create(self, parent: WorkController) -> None:
        from kombu.asynchronous import Hub as KombuHub

        hub: Any = KombuHub()  # type: ignore[no-untyped-call]
        hub.close()  # ``start`` reopens it; it must hold no descriptors until then
        self.hub = hub

    def start(self, parent: WorkController) -> None:
        from kombu.asynchronous import set_event_loop

        self.hub.reset()
        self.hub.poller = BoundedPoller(self.hub.poller)
        set_event_loop(self.hub)

    def stop(self, parent: WorkController) -> None:
        from kombu.asynchronous import set_event_loop

        self.hub.close()
        set_event_loop(None)


def waiter_factory(backend: Backend, hub: Any) -> Callable[[], LoopWaiter]:
    """Return the factory for each connection's LoopWaiter. ``hub`` is None if the worker has no hub."""
    return backend.make_waiter if hub is None else partial(KombuWaiter, hub)


class BoundedPoller:
    """Wraps the hub's poller, so that a poll ends by the monotonic ``deadline``.

    A timer in the hub cannot do that cheaply: even a cancelled one wakes the loop when it would have been due.
    """

    def __init__(self, poller: Any) -> None:
        self.deadline = math.inf
        self._poller = poller

    def __getattr__(self, name: str) -> Any:
        return getattr(self._poller, name)

    def poll(self, timeout: float) -> Any:
        time_left = max(0.0, self.deadline - time.monotonic())
        return self._poller.poll(min(timeout, time_left))


class KombuWaiter(LoopWaiter):
    """A LoopWaiter that waits by running a Hub with a BoundedPoller. See green/shared.py for ``_notified``.

    Rule: ``notify`` makes a system call only if that ends a wait. Each one hands the GIL to another thread. The loop
    sets ``_wakes_on_notify`` before it reads ``_notified``, and ``notify`` does the opposite, so none is lost.
    """

    def __init__(self, hub: Any) -> None:
        self._hub = hub
        self._poller: BoundedPoller = hub.poller
        self._notified = self._readable = self._hub_ran = False
        self._wakes_on_notify = False
        self._has_had_reply = False  # since the last ``wait``
        self._fd = -1  # the descriptor registered with the hub, kept between waits
        # ``notify`` must not write to the descriptor after it has been closed and reused.
        self._closing = threading.Lock()
        self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        hub.add_reader(self._wakeup_fd, self._on_wakeup)

    def wait(self, fd: int, timeout: float) -> bool:
        has_just_polled = self._has_had_reply
        self._has_had_reply = False
        is_readable = False
        if not (self._notified and has_just_polled):
            self._wakes_on_notify = True
            is_readable = self._run_until_readable(fd, timeout)
            self._wakes_on_notify = False
        self._notified = False
        return is_readable

    def wait_for_reply(self, fd: int, timeout: float) -> bool:
        self._wakes_on_notify = False  # an exception may have ended the last ``wait``
        self._has_had_reply = True
        return self._run_until_readable(fd, timeout)

    def yield_now(self) -> None:
        """Run the hub once if it has not run since the last call. Threads need no explicit yield."""
        if not self._hub_ran:
            self._run_once(0.0)
            self._notified = False
        self._hub_ran = False

    def notify(self) -> None:
        if self._notified:
            return
        self._notified = True
        if self._wakes_on_notify:
            with self._closing:
                if self._wakeup_fd >= 0:
                    os.eventfd_write(self._wakeup_fd, 1)

    def close(self) -> None:
        self._watch(-1)
        with self._closing:
            wakeup_fd, self._wakeup_fd = self._wakeup_fd, -1
            if wakeup_fd >= 0:
                self._hub.remove(wakeup_fd)
                os.close(wakeup_fd)

    def _watch(self, fd: int) -> None:
        if self._fd >= 0:
            self._hub.remove(self._fd)
        if fd >= 0:
            self._hub.add_reader(fd, self._on_readable)
        self._fd = fd

    def _run_until_readable(self, fd: int, timeout: float) -> bool:
        """Return whether ``fd`` is readable. With ``_wakes_on_notify``, a notification also ends the wait."""
        if fd != self._fd:
            self._watch(fd)
        deadline = time.monotonic() + timeout
        self._readable = False
        self._hub_ran = True
        while True:
            if self._wakes_on_notify and self._notified:
                self._run_once(0.0)
            else:
                self._run_once(deadline)
            if self._readable or (self._wakes_on_notify and self._notified):
                return self._readable
            if time.monotonic() >= deadline:
                self._watch(-1)  # the hub would not notice if a new socket reused a closed one's descriptor
                return False

    def _run_once(self, deadline: float) -> None:
        """Run one hub iteration, which returns on an event or by the monotonic ``deadline``."""
        self._poller.deadline = deadline
        self._hub.run_once()

    def _on_readable(self) -> None:
        self._readable = True

    def _on_wakeup(self) -> None:
        os.eventfd_read(self._wakeup_fd)
