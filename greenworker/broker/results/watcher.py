"""Follows the states of any number of tasks in one thread, for ``aget``, ``aupdates`` and ``on_message``.

Rules:

* Only the watcher's thread talks to the store, so ``add`` and ``remove`` are safe on an event loop.
* An announced state travels on another connection than a read one, and may be older. Unless a subscription asks for
  every state, an announcement therefore only causes a read, and its states never go backwards.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import ExitStack
from functools import partial

from greenworker.base.threads import LoopThread
from greenworker.broker.results.store import Document, ResultStore, is_final
from greenworker.errors import ResultsAwayError, ResultTimeoutError
from greenworker.protocol.results import PENDING, ResultMeta

OUTAGE_TIMEOUT = 30.0  # seconds to keep waiting while the store is unreachable, since it may be restarting
OUTAGE_RETRY_DELAY = 0.2
FIRST_READ_TIMEOUT = 5.0  # seconds; even with ``timeout=0``, a caller gets a result that is already stored
MAX_SINGLE_WAIT = 5.0  # seconds; longer waits are split up, so that an interrupt or a time limit can end them
MAX_UNREAD_STATES = 1_000  # for a caller that wants every state; beyond that, the oldest are skipped
MIN_PAUSE = 0.005  # seconds between polls that overrun their interval, so that other green threads can run
READ_BATCH = 500  # task ids


def follow(watcher: ResultWatcher, task_id: str, timeout: float | None) -> Generator[ResultMeta, None, None]:
    """Yield a task's states up to the final one. Raises ResultTimeoutError, or the store's errors."""
    changed = threading.Event()
    subscription = Subscription(task_id, timeout, changed.set, every_state=True)
    meta = None
    try:
        watcher.add(subscription)
        while not is_final(meta):
            changed.clear()
            meta = subscription.take()
            if meta is None:
                changed.wait(subscription.time_left())
            else:
                yield meta
    finally:
        watcher.remove(subscription)


async def afollow(watcher: ResultWatcher, task_id: str, timeout: float | None) -> AsyncGenerator[ResultMeta, None]:
    """Like ``follow``, but on an event loop, and skipping to the latest state."""
    import asyncio  # 1.3 MB, needed only by async callers

    loop = asyncio.get_running_loop()
    changed = asyncio.Event()
    subscription = Subscription(task_id, timeout, partial(loop.call_soon_threadsafe, changed.set), every_state=False)
    meta = None
    try:
        watcher.add(subscription)
        while not is_final(meta):
            changed.clear()
            meta = subscription.take()
            if meta is not None:
                yield meta
                continue
            timer = loop.call_later(subscription.time_left(), changed.set)
            try:
                await changed.wait()
            finally:
                timer.cancel()
    finally:
        watcher.remove(subscription)


class Subscription:
    """One caller's wait for one task. The watcher calls ``wake`` when there is something to ``take``."""

    def __init__(self, task_id: str, timeout: float | None, wake: Callable[[], object], *, every_state: bool) -> None:
        self.task_id = task_id
        self.every_state = every_state
        self._timeout = math.inf if timeout is None else timeout
        self._started_at = time.monotonic()
        self._wake = wake
        # Written by any thread:
        self.announced: deque[Document] = deque(maxlen=MAX_UNREAD_STATES)
        self.is_queued = False
        self.is_closed = False
        # Written by the watcher's thread:
        self._unread: deque[ResultMeta] = deque(maxlen=MAX_UNREAD_STATES if every_state else 1)
        self._document: Document | None = None
        self._error: Exception | None = None
        self._failing_since = 0.0
        self._is_read = False
        # Written by the caller:
        self._taken: ResultMeta | None = None

    def take(self) -> ResultMeta | None:
        """Return the next state, or None if there is no new one. Raises like ``time_left``."""
        if not self._unread:
            return None
        if self._taken is not None and not is_final(self._unread[-1]):
            self.time_left()  # a caller that is slower than the task's updates never waits, but must time out too
        self._taken = self._unread.popleft()
        return self._taken

    def time_left(self) -> float:
        """Return the seconds to wait for ``wake``. Raise ResultTimeoutError or the store's error if there are none."""
        now = time.monotonic()
        error = self._error
        deadline = self._started_at + self._timeout
        if error is not None:
            tolerated = OUTAGE_TIMEOUT if isinstance(error, ResultsAwayError) else 0.0
            deadline = min(deadline, self._failing_since + tolerated)
        elif self._taken is None:
            deadline = max(deadline, self._started_at + FIRST_READ_TIMEOUT)
        if now < deadline:
            return min(deadline - now, MAX_SINGLE_WAIT)
        if error is not None:
            raise error.with_traceback(None)  # many callers may share it
        found = ": the result store has not answered" if self._taken is None else f": its state is {self._taken.status}"
        raise ResultTimeoutError(f"task {self.task_id}: no result after {self._timeout:g} s{found}")

    def put(self, store: ResultStore, document: Document | None) -> None:
        """Pass on what the store holds, unless it is unchanged."""
        self._error = None
        if self._is_read and document == self._document:
            return
        try:
            meta = ResultMeta(self.task_id, PENDING) if document is None else store.decode(self.task_id, document)
        except Exception as exc:  # a serializer may raise anything, which concerns only this caller
            self.fail(exc)
            return
        self._is_read = True
        self._document = document
        self._unread.append(meta)
        self._notify()

    def fail(self, error: Exception) -> None:
        """Pass on why the store cannot be read."""
        is_new = self._error is None
        if is_new:
            self._failing_since = time.monotonic()
        self._error = error
        if is_new:
            self._notify()

    def _notify(self) -> None:
        try:
            self._wake()
        except RuntimeError:  # the caller's event loop was closed under it
            self.is_closed = True


class ResultWatcher:
    """Serves subscriptions from any thread or greenlet. Its own thread runs only while there are some."""

    def __init__(self, open_store: Callable[[], ResultStore]) -> None:
        self._open_store = open_store
        self._thread = LoopThread("results-watcher", self._serve)
        self._queue: deque[Subscription] = deque()  # those that were added, removed or announced
        # Used only by the thread:
        self._active: dict[Subscription, ExitStack] = {}  # each with what unsubscribes it
        self._poll_at = math.inf

    def add(self, subscription: Subscription) -> None:
        """Start passing states to ``subscription``, beginning with the current one."""
        self._enqueue(subscription)
        self._thread.start()

    def remove(self, subscription: Subscription) -> None:
        """Undo ``add``."""
        subscription.is_closed = True
        self._enqueue(subscription)
        self._thread.start()

    def _enqueue(self, subscription: Subscription) -> None:
        if not subscription.is_queued:
            subscription.is_queued = True
            self._queue.append(subscription)
            self._thread.notify()

    def _on_announcement(self, subscription: Subscription, document: Document | None) -> None:
        if subscription.every_state and document is not None:
            subscription.announced.append(document)
        self._enqueue(subscription)

    def _serve(self) -> None:
        while self._queue or self._active:
            if not self._queue:
                until_poll = max(MIN_PAUSE, self._poll_at - time.monotonic())
                self._thread.wait(min(until_poll, MAX_SINGLE_WAIT))
            due = self._take_due()
            try:
                for start in range(0, len(due), READ_BATCH):
                    self._update(due[start : start + READ_BATCH])
            except Exception as exc:  # the callers raise it, or wait for the end of the outage
                for subscription in due:
                    subscription.fail(exc)
                    self._enqueue(subscription)
                self._thread.pause(OUTAGE_RETRY_DELAY)

    def _take_due(self) -> list[Subscription]:
        """Return the subscriptions whose tasks may have a new state, and drop those that are closed."""
        candidates: set[Subscription] = set()
        if time.monotonic() >= self._poll_at:
            self._poll_at = math.inf
            candidates.update(self._active)
        for _ in range(len(self._queue)):
            subscription = self._queue.popleft()
            subscription.is_queued = False
            candidates.add(subscription)
        due = []
        for subscription in candidates:
            if not subscription.is_closed:
                due.append(subscription)
            elif subscription in self._active:
                self._active.pop(subscription).close()
        return due

    def _update(self, due: Sequence[Subscription]) -> None:
        store = self._open_store()
        self._poll_at = min(self._poll_at, time.monotonic() + store.poll_interval)
        to_read = []
        for subscription in due:
            if subscription not in self._active:
                self._subscribe(store, subscription)
            if not subscription.announced:
                to_read.append(subscription)
            while subscription.announced:
                subscription.put(store, subscription.announced.popleft())
        if not to_read:
            return
        found = store.read_documents(list({subscription.task_id for subscription in to_read}))
        for subscription in to_read:
            document = found.get(subscription.task_id)
            if isinstance(document, Exception):
                subscription.fail(document)
            elif not subscription.announced:  # otherwise it is queued again, and must get those first
                subscription.put(store, document)

    def _subscribe(self, store: ResultStore, subscription: Subscription) -> None:
        cleanup = ExitStack()
        cleanup.enter_context(store.subscribed(subscription.task_id, partial(self._on_announcement, subscription)))
        self._active[subscription] = cleanup
