"""The hub step: kombu's event loop, and the waiter through which the consumer loop drives it.

It is used only if the pool is not green and the broker's transport is asynchronous. While the consumer waits on its
socket, the hub runs and serves anything else that is registered with it, for example by a Celery project's boot steps.
"""

from __future__ import annotations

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
        set_event_loop(self.hub)

    def stop(self, parent: WorkController) -> None:
        from kombu.asynchronous import set_event_loop

        self.hub.close()
        set_event_loop(None)


def waiter_factory(backend: Backend, hub: Any) -> Callable[[], LoopWaiter]:
    """Return the factory for each connection's LoopWaiter. ``hub`` is None if the worker has no hub."""
    return backend.make_waiter if hub is None else partial(KombuWaiter, hub)


class KombuWaiter:
    """A LoopWaiter that waits by running kombu's Hub. See HubWaiter in green/shared.py for ``_notified``."""

    def __init__(self, hub: Any) -> None:
        self._hub = hub
        self._notified = self._readable = self._hub_ran = False
        self._timer_deadline = 0.0  # monotonic deadline of the hub timer that interrupts the wait
        self._fd = -1  # the descriptor registered with the hub, kept between waits
        # ``notify`` must not write to the descriptor after it has been closed and reused.
        self._closing = threading.Lock()
        self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        hub.add_reader(self._wakeup_fd, self._on_wakeup)

    def wait(self, fd: int, timeout: float) -> bool:
        if fd != self._fd:
            self._watch(fd)
        deadline = time.monotonic() + timeout
        self._readable = False
        while True:
            self._run_once(deadline)
            if self._readable or self._notified:
                break
            if time.monotonic() >= deadline:
                self._watch(-1)  # the hub would not notice if a new socket reused a closed one's descriptor
                break
        self._hub_ran = True
        self._notified = False
        return self._readable

    def yield_now(self) -> None:
        """Run the hub once if it has not run since the last call. Threads need no explicit yield."""
        if not self._hub_ran:
            self._run_once(0.0)
            self._notified = False
        self._hub_ran = False

    def notify(self) -> None:
        if not self._notified:
            self._notified = True
            self._write()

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

    def _run_once(self, deadline: float) -> None:
        """Run one hub iteration, which returns on a wakeup or by the monotonic ``deadline``.

        The hub waits until its next timer, or for one second. It runs due timers before it waits, so our timer must
        write to the wakeup descriptor, or the hub would go on to wait for the following one.
        """
        now = time.monotonic()
        if deadline <= now:
            if not self._notified:  # otherwise the wakeup is already written
                self._write()
        elif not now < self._timer_deadline <= deadline:
            self._timer_deadline = deadline
            self._hub.call_later(deadline - now, self._write)
        self._hub.run_once()

    def _write(self) -> None:
        with self._closing:
            if self._wakeup_fd >= 0:
                os.eventfd_write(self._wakeup_fd, 1)

    def _on_readable(self) -> None:
        self._readable = True

    def _on_wakeup(self) -> None:
        os.eventfd_read(self._wakeup_fd)
