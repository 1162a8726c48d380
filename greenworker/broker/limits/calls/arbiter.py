"""Decides when the calls of a worker process and of its children may start.

Rule: one thread has all the state, so a time limit in a task cannot leave it half changed. Others only ``post`` to it.
"""

from __future__ import annotations

import logging
import posix
import socket
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from greenworker.base.readable import wait_readable
from greenworker.base.threads import LoopThread
from greenworker.broker.limits.calls.backlog import CallBacklog
from greenworker.broker.limits.calls.gate import ASK, UNREAD, CallGate
from greenworker.broker.limits.calls.line import Call, Line
from greenworker.broker.limits.calls.link import ChildLink
from greenworker.broker.limits.calls.rules import HostLimit, HostRules
from greenworker.broker.limits.calls.unread import POLL_INTERVAL
from greenworker.broker.limits.calls.waits import HostWaits

logger = logging.getLogger(__name__)

# All in seconds
RESEND_DELAY = 0.05
STOP_TIMEOUT = 5.0

type Job = Callable[[], object]
# Takes a limit, and a function with which any thread can have a job run before the line advances
type MakeLine = Callable[[HostLimit, Callable[[Job], None]], Line]


class Arbiter:
    """``gate`` is for the calls of this process. Any thread may call the public methods."""

    def __init__(self, rules: HostRules, make_line: MakeLine, in_hub: Callable[[Callable[[], Any]], Any]) -> None:
        self.gate = CallGate(rules, lambda message: self._post(partial(self._on_message, None, message)), in_hub)
        self.waits = HostWaits()
        self.backlog = CallBacklog()
        self._rules = rules
        self._make_line = make_line
        self._thread = LoopThread("host-limits", self._serve)
        self._jobs: deque[Job] = deque()
        self._is_woken = False
        self._lines: dict[str, Line] = {}
        self._changed: set[Line] = set()
        self._timed: set[Line] = set()  # those with a ``due_at``
        self._calls: dict[ChildLink | None, dict[int, Call]] = {None: {}}  # by caller; None is this process
        self._sweep_at = 0.0
        self._has_warned = False
        self._reader: socket.socket | None = None  # ``start`` opens these two, after the fork server has started
        self._writer: socket.socket | None = None

    def start(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._thread.start()

    def stop(self) -> None:
        """Stop counting, and return the permits."""
        self.gate.open()
        self._post(self._end_all)
        self._thread.stop(STOP_TIMEOUT)

    def connect_child(self) -> socket.socket:
        """Return the socket for ``child_gate`` in a new child. Close it after the fork."""
        link = ChildLink()
        self._post(partial(self._calls.__setitem__, link, {}))
        return link.theirs

    def _post(self, job: Job) -> None:
        """Have the thread run ``job``. This takes no lock, because a response's finalizer ends its call."""
        self._jobs.append(job)
        if not self._is_woken and self._writer is not None:
            self._is_woken = True
            with suppress(BlockingIOError):
                posix.write(self._writer.fileno(), b"\0")

    # --- the thread -------------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        assert self._reader is not None
        while self._jobs or not self._thread.stopping:
            for readable in wait_readable([self._reader, *filter(None, self._calls)], self._timeout()):
                if readable is self._reader:
                    self._reader.recv(4_096)
                else:
                    self._receive(readable)
            self._is_woken = False
            while self._jobs:
                self._jobs.popleft()()
            self._advance(time.monotonic())

    def _timeout(self) -> float:
        if self._jobs:
            return 0.0
        timeout = min([self._sweep_at, *(line.due_at for line in self._timed)]) - time.monotonic()
        has_unsent = any(link.unsent for link in filter(None, self._calls))
        return max(0.0, min(timeout, RESEND_DELAY) if has_unsent else timeout)

    def _receive(self, link: ChildLink) -> None:
        try:
            for message in link.receive():
                self._on_message(link, message)
        except EOFError:
            self._disconnect(link)

    def _disconnect(self, link: ChildLink) -> None:
        for call in self._calls.pop(link).values():
            self._end(call)
        link.close()

    def _end_all(self) -> None:
        for link in list(filter(None, self._calls)):
            self._disconnect(link)
        while self._calls[None]:
            self._end(self._calls[None].popitem()[1])

    def _on_message(self, caller: ChildLink | None, message: Sequence[Any]) -> None:
        kind, number, *details = message
        calls = self._calls[caller]
        if kind == ASK:
            host, task_name, run_id, enclosing, *flags = details
            run = (caller, run_id) if run_id else None
            limit = self._rules.find(host)
            assert limit is not None
            call = Call(caller, number, host, task_name, self._line(limit), run, time.monotonic(), *flags)
            calls[number] = call
            self.waits.on_arrival(host, limit)
            self.backlog.change(task_name, limit, +1)
            self._enqueue(call, [calls[each] for each in enclosing if each in calls])
        elif number not in calls:
            return
        elif kind == UNREAD:
            calls[number].is_unread = True
            self._sweep_at = 0.0
        else:
            self._end(calls.pop(number))

    def _line(self, limit: HostLimit) -> Line:
        if limit.key not in self._lines:

            def call_soon(job: Job) -> None:
                self._post(job)
                self._post(partial(self._changed.add, line))

            line = self._lines[limit.key] = self._make_line(limit, call_soon)
        return self._lines[limit.key]

    def _enqueue(self, call: Call, enclosing: Sequence[Call]) -> None:
        for other in enclosing:
            if call.counts_as_running and other not in call.enclosing:
                call.enclosing.append(other)
                other.nested_waits += 1
                self._changed.add(other.line)
        call.line.add(call)
        self._changed.add(call.line)

    def _end(self, call: Call) -> None:
        if call.line.remove(call):
            self._end_wait(call, time.monotonic())
        self._changed.add(call.line)

    def _end_wait(self, call: Call, now: float) -> None:
        self.waits.on_departure(call.host, now - call.asked_at)
        limit = self._rules.find(call.host)
        assert limit is not None
        self.backlog.change(call.task_name, limit, -1)
        while call.enclosing:
            call.enclosing.pop().nested_waits -= 1

    def _advance(self, now: float) -> None:
        if now >= self._sweep_at:
            self._sweep_at = now + POLL_INTERVAL
            self.gate.report_unread()
            self._nest_in_unread()
            self._lines = {
                key: line for key, line in self._lines.items() if line in self._changed or not line.is_idle(now)
            }
        self._changed.update(line for line in self._timed if line.due_at <= now)
        while self._changed:
            line = self._changed.pop()
            for call in line.advance(now):
                self._end_wait(call, now)
                if line.running.get(call) is False:
                    self._warn_of_excess(call.host)
                if isinstance(call.caller, ChildLink):
                    call.caller.unsent.append(call.number)
                else:
                    self.gate.on_granted(call.number)
            if line.due_at < float("inf"):
                self._timed.add(line)
            else:
                self._timed.discard(line)
        for link in filter(None, self._calls):
            link.flush()
        self.backlog.notify()

    def _warn_of_excess(self, host: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "A call to %s exceeds max_running of its section [host], because all running calls have responses "
                "that their tasks may read only after another call. Read or close each one first, or raise the limit",
                host,
            )

    def _nest_in_unread(self) -> None:
        """See ``line`` for the rule."""
        unread: dict[Hashable, list[Call]] = defaultdict(list)
        for line in self._lines.values():
            for call in line.running:
                if call.run is not None and call.is_unread:
                    unread[call.run].append(call)
                    unread[call.caller].append(call)
        for line in self._lines.values() if unread else ():
            for call in line.waiting:
                owner = call.caller if call.may_serve_any_run else call.run
                if owner in unread:
                    self._enqueue(call, unread[owner])
