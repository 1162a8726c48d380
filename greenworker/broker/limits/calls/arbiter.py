"""Decides when the calls of a worker process and of its children may start.

Rule: one thread has all the state, so a time limit in a task cannot leave it half changed. Others only ``post`` to it.
"""

from __future__ import annotations

import heapq
import itertools
import math
import posix
import socket
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from greenworker.base.readable import wait_readable
from greenworker.base.threads import LoopThread
from greenworker.base.units import format_duration
from greenworker.broker.limits.calls.backlog import CallBacklog
from greenworker.broker.limits.calls.gate import ASK, RETRY_AFTER, UNLIMITED, UNREAD, CallGate, warn_from_thread
from greenworker.broker.limits.calls.holds import Hold
from greenworker.broker.limits.calls.line import Call, Line
from greenworker.broker.limits.calls.link import ChildLink
from greenworker.broker.limits.calls.rules import HostLimit, HostRules
from greenworker.broker.limits.calls.status import HostStatus
from greenworker.broker.limits.calls.store_requests import StoreRequests
from greenworker.broker.limits.calls.unread import POLL_INTERVAL, RUN_ENDED
from greenworker.broker.limits.calls.waits import HostWaits
from greenworker.broker.limits.client import LimitClient

# All in seconds
RESEND_DELAY = 0.05
STOP_TIMEOUT = 5.0
NOTABLE_WAIT = 30.0  # which is logged

type Job = Callable[[], object]
type LineKey = tuple[str, bool, bool]  # a limit's key, and whether the line has its max_running and its rate
# Takes a limit, and a function with which any thread can have a job run before the line advances
type MakeLine = Callable[[HostLimit, Callable[[Job], None]], Line]
type MakeHold = Callable[[HostLimit, Callable[[Job], None]], Hold]


class Arbiter:
    """``gate`` is for the calls of this process. Any thread may call the public methods."""

    def __init__(
        self,
        rules: HostRules,
        make_line: MakeLine,
        in_hub: Callable[[Callable[[], Any]], Any],
        client: LimitClient | None,
        make_hold: MakeHold = lambda limit, call_soon: Hold(),
    ) -> None:
        self.gate = CallGate(rules, lambda message: self._post(partial(self._on_message, None, message)), in_hub)
        self.waits = HostWaits()
        self.backlog = CallBacklog(rules.named_limits())
        self.requests = None if client is None else StoreRequests(client, self._post)  # for the lines
        self._rules = rules
        self._make_line = make_line
        self._make_hold = make_hold
        self._thread = LoopThread("host-limits", self._serve)
        self._jobs: deque[Job] = deque()
        self._is_woken = False
        self._lines: dict[LineKey, Line] = {}
        self.status = HostStatus(rules, self._lines, self.backlog)
        self._changed: set[Line] = set()
        self._timers = LineTimers()
        self._calls: dict[ChildLink | None, dict[int, Call]] = {None: {}}  # by caller; None is this process
        self._unread: set[Call] = set()
        self._has_new_unread = False
        self._sweep_at = 0.0
        self._poll_at = 0.0
        self._send_at = math.inf
        self._warnings: set[str] = set()  # that have been logged
        self._reader: socket.socket | None = None  # ``start`` opens these two, after the fork server has started
        self._writer: socket.socket | None = None

    def start(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._thread.start()

    def stop(self) -> None:
        """Fail the calls that wait, and return the permits."""
        self.gate.close()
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
        while self._jobs or not self._has_finished():
            for readable in wait_readable([self._reader, *filter(None, self._calls)], self._timeout()):
                if readable is self._reader:
                    self._reader.recv(4_096)
                else:
                    self._receive(readable)
            self._is_woken = False
            while self._jobs:
                self._jobs.popleft()()
            self._advance(time.monotonic())

    def _has_finished(self) -> bool:
        return self._thread.stopping and (self.requests is None or self.requests.is_settled)

    def _timeout(self) -> float:
        if self._jobs:
            return 0.0
        timeout = min(self._sweep_at, self._poll_at, self._send_at, self._timers.next_at) - time.monotonic()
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
            run = None if run_id == RUN_ENDED else (caller, run_id)
            limit = self._rules.find(host)
            assert limit is not None
            line = self._line(limit._replace(rate=None, hold_scope="") if limit.rate_key else limit)
            call = Call(caller, number, host, task_name, line, run, time.monotonic(), *flags)
            calls[number] = call
            self.waits.on_arrival(host, limit)
            self.backlog.change(task_name, limit, +1)
            self._enqueue(call, [calls[each] for each in enclosing if each in calls])
        elif kind == UNLIMITED:
            self._warn_once(
                f"The project has loaded {details[0]}, whose calls [host PATTERN] cannot limit. If it calls a limited "
                "host, limit the tasks that use it, in [limit PATTERN]"
            )
        elif number not in calls:
            return
        elif kind == RETRY_AFTER:
            self._hold_host(calls[number], *details)
        elif kind == UNREAD:
            self._unread.add(calls[number])
            self._has_new_unread = True
        else:
            self._end(calls.pop(number))

    def _line(self, limit: HostLimit) -> Line:
        key = limit.key, bool(limit.max_running), limit.rate is not None
        if key not in self._lines:
            self._lines[key] = self._make_line(limit, partial(self._post_for_line, key))
        line = self._lines[key]
        if limit.hold_scope and line.hold is None:  # with shared = yes, a host without it may have made the line
            line.hold = self._make_hold(limit, partial(self._post_for_line, key))
        return line

    def _hold_host(self, call: Call, seconds: float) -> None:
        """Hold the last line that the host's calls pass, or those that are already in it would go ahead."""
        limit = self._rules.find(call.host)
        assert limit is not None
        if not limit.hold_scope:
            return
        if limit.rate_key:
            limit = limit._replace(key=limit.rate_key, max_running=0)
        hold = self._line(limit).hold
        assert hold is not None
        hold.extend(time.monotonic(), seconds)
        self._note_closed(call, hold.until)
        self._warn_of_long_wait(call.host, self._line(limit), time.monotonic())

    def _note_closed(self, call: Call, until: float) -> None:
        limit = self._rules.find(call.host)
        assert limit is not None
        self.backlog.note_closed(call.task_name, limit, until)

    def _warn_of_long_wait(self, host: str, line: Line, now: float) -> None:
        """Warn once in each such wait."""
        held_until = -math.inf if line.hold is None else line.hold.until
        until = max(held_until, line.closed_until)
        if until < now + NOTABLE_WAIT or now < line.warned_until:
            return
        line.warned_until = until
        reason = "it has answered with Retry-After" if until == held_until else "its rate_limit is used up"
        warn_from_thread("The calls to %s wait for %s, because %s", host, format_duration(round(until - now)), reason)

    def _post_for_line(self, key: LineKey, job: Job) -> None:
        """This takes the key, because with the line it would make a cycle, and a crawler drops lines by thousands."""
        self._post(partial(self._run_for_line, key, job))

    def _run_for_line(self, key: LineKey, job: Job) -> None:
        job()
        if key in self._lines:  # a rate's reply may come after the last call has given up
            self._changed.add(self._lines[key])

    def _enqueue(self, call: Call, enclosing: Sequence[Call]) -> None:
        for other in enclosing:
            if call.counts_as_running and other not in call.enclosing:
                call.enclosing.add(other)
                other.nested_waits += 1
                self._changed.add(other.line)
        call.line.add(call)
        self._changed.add(call.line)

    def _end(self, call: Call) -> None:
        self._unread.discard(call)
        for entry in filter(None, (call, call.for_rate)):
            if entry.line.remove(entry):
                self._note_closed(entry, entry.line.closed_until)
                self._end_wait(entry, time.monotonic())
            self._changed.add(entry.line)

    def _on_turn(self, call: Call, now: float) -> None:
        """Let a call start, unless it has yet to wait for a rate that has a line of its own."""
        limit = self._rules.find(call.host)
        assert limit is not None
        if limit.rate_key and call.line.rate is None:
            self._leave_enclosing(call)  # a rate alone never stands still
            line = self._line(limit._replace(key=limit.rate_key, max_running=0))
            call.for_rate = replace(call, line=line, counts_as_running=False, enclosing=set())
            self._enqueue(call.for_rate, ())
            return
        self._end_wait(call, now)
        if isinstance(call.caller, ChildLink):
            call.caller.unsent.append(call.number)
        else:
            self.gate.on_granted(call.number)

    def _end_wait(self, call: Call, now: float) -> None:
        self.waits.on_departure(call.host, now - call.asked_at)
        limit = self._rules.find(call.host)
        assert limit is not None
        if limit.is_named:
            self.backlog.note_wait(call.task_name, now - call.asked_at, now)
        self.backlog.change(call.task_name, limit, -1)
        self._leave_enclosing(call)

    def _leave_enclosing(self, call: Call) -> None:
        while call.enclosing:
            other = call.enclosing.pop()
            other.nested_waits -= 1
            self._changed.add(other.line)

    def _advance(self, now: float) -> None:
        if now >= self._poll_at:
            self.gate.report_unread()
            self._poll_at = now + self.gate.poll_interval
        if self._unread and (self._has_new_unread or now >= self._sweep_at):
            self._has_new_unread = False
            self._nest_in_unread()
        if now >= self._sweep_at:
            self._sweep_at = now + POLL_INTERVAL
            self._drop_idle_lines(now)
        self._changed.update(self._timers.take_due(now))
        while self._changed:
            line = self._changed.pop()
            for call in line.advance(now):
                if line.running.get(call) is False:
                    self._warn_of_excess(call.host)
                self._on_turn(call, now)
            self._timers.add(line)
            if line.closed_until > now and (first := line.first_waiting()) is not None:
                self._note_closed(first, line.closed_until)
                self._warn_of_long_wait(first.host, line, now)
        if self.requests is not None:
            self._send_at = self.requests.send(now)
        for link in filter(None, self._calls):
            link.flush()
        self.backlog.notify()

    def _drop_idle_lines(self, now: float) -> None:
        for key in [key for key, line in self._lines.items() if line.is_idle(now) and line not in self._changed]:
            del self._lines[key]

    def _warn_of_excess(self, host: str) -> None:
        self._warn_once(
            "A call to %s exceeds max_running of its section [host], because all running calls have responses "
            "that their tasks may read only after another call. Read or close each one first, or raise the limit",
            host,
        )

    def _warn_once(self, text: str, *args: object) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            warn_from_thread(text, *args)

    def _nest_in_unread(self) -> None:
        """See ``line`` for the rule."""
        unread: dict[Hashable, list[Call]] = defaultdict(list)  # by run, and by caller
        for call in self._unread:
            if call.run is not None:
                unread[call.run].append(call)
                unread[call.caller].append(call)
        for caller, calls in self._calls.items():
            for call in calls.values() if caller in unread else ():
                owner = caller if call.may_serve_any_run else call.run
                if owner in unread and call not in call.line.running and call.counts_as_running:
                    self._enqueue(call, unread[owner])


class LineTimers:
    """When each line has to advance again. A line may come up earlier than it needs to."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Line]] = []
        self._due_at: dict[Line, float] = {}  # its earliest entry
        self._tie_breaker = itertools.count()

    @property
    def next_at(self) -> float:
        return self._heap[0][0] if self._heap else math.inf

    def add(self, line: Line) -> None:
        """Note the line's ``due_at``."""
        if line.due_at < self._due_at.get(line, math.inf):
            self._due_at[line] = line.due_at
            heapq.heappush(self._heap, (line.due_at, next(self._tie_breaker), line))

    def take_due(self, now: float) -> Iterator[Line]:
        while self.next_at <= now:
            due_at, _, line = heapq.heappop(self._heap)
            if self._due_at.get(line) == due_at:
                del self._due_at[line]
                yield line
