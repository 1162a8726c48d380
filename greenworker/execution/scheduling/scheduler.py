"""The scheduler owns every request that is due and has not started. Nothing else gives a task a slot.

Rules:

* The most urgent request (``queue``) that passes all gates (``gates/``) is next, once a slot is free and the event loop
  has time for it (``pacer``). A request that a gate holds keeps back only the later ones of its own task name.
* A waiting request has no slot, is not acked, and its time limits are not running.
* A revoked or expired request passes no gates. It still needs a slot, because storing its result may block.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Divert, Gate, Suspend
from greenworker.execution.scheduling.pacer import CHECK_INTERVAL, Batch, Pacer, StartBatch
from greenworker.execution.scheduling.queue import Lane, QueueOrder, WaitingQueue
from greenworker.execution.scheduling.stats import Statistics, TaskRun, TaskStats
from greenworker.execution.scheduling.waits import LOOP, RATE, SLOT, Wait
from greenworker.pool.base import Job, Pool

ANSWER_TIMEOUT = 0.5  # seconds for which a request that is suspended briefly keeps its claim to a slot
SKIP_INTERVAL = 1.0  # seconds between searches for requests that have expired
FULL_POOL_CHECKS = 5  # that are made as one while no task can start. Each wakes a thread, which takes 0.2 ms


class Backlog(NamedTuple):
    """The requests of one task name from one queue. The fields after ``size`` are the name's, from all queues."""

    task: str
    queue: str
    waiting: int
    held_by: Wait | None
    waited: float  # the seconds for which the first of them has waited
    size: int  # the bytes of the last of them
    running: int
    received: int
    ended: int
    awaits_results: bool  # its recent runs have waited for the results of other tasks


class Suspension(NamedTuple):
    """Why a request is out of its line, and since when (monotonic)."""

    wait: Wait
    stats: TaskStats
    since: float


class Scheduler:
    """Thread-safe, except that a green pool's scheduler must be used in the thread of the hub.

    It keeps ``Pool.pending`` at the number of its requests.
    """

    def __init__(
        self,
        *,
        pool: Pool,
        perform: Job,
        gates: Sequence[Gate],
        statistics: Statistics,
        order: QueueOrder,
        queue: WaitingQueue | None = None,
        make_pacer: Callable[[StartBatch], Pacer],
        reason_to_skip: Callable[[Request], Outcome | None],
        divert: Callable[[Request, Divert], None],
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        lock: AbstractContextManager[Any],
    ) -> None:
        """``divert`` is called in the consumer loop. ``lock`` must be native and reentrant.

        ``queue`` replaces the plain queue with that ``order``.
        """
        self.statistics = statistics
        self._pool = pool
        self._perform = perform
        self._gates = tuple(gates)
        self._pacer = make_pacer(self._start_batch)
        self._reason_to_skip = reason_to_skip
        self._divert = divert
        self._timer = timer
        self._now = clock.monotonic
        self._call_soon = call_soon
        self._end_run = self._on_run_end  # bound once, since every run refers to it
        self._lock = lock  # guards everything below, the statistics and the gates
        self._queue = queue or WaitingQueue(order)
        self._skipped = TaskStats("")  # stands in for the names of requests that will not run
        self._suspended: dict[Request, Suspension] = {}
        self._claims: set[Request] = set()  # the suspended requests that have a claim to a slot
        self.waiting_for_starts = 0  # the suspended requests whose start a rate per key has reserved
        self._answered: deque[Request] = deque()  # the requests with a claim that have been resumed
        self._is_checking = False
        self._check_due = 0.0
        self._late_check: TimerEntry | None = None  # the next check, if it was put off because the pool is full
        self._retry_at = math.inf  # when the earliest timer that is set for a gate fires
        self._skip_at = 0.0  # when to search for expired requests next

    # --- requests come and go ---------------------------------------------------------------------------------------

    def add(self, request: Request, *, is_first: bool = False) -> None:
        """Take over a request that is due. With ``is_first`` it goes to the front of its line."""
        with self._lock:
            name = request.message.task
            stats = self.statistics.by_name.get(name)
            if stats is None:
                stats = self.statistics.add_name(name)
            stats.received += 1
            stats.queue = request.delivery.queue
            if request.stopping is not None:
                stats = self._skipped  # so that it does not wait behind the held tasks of its name
            self._queue.add(request, stats, is_first)
            self._pool.pending += 1

            # In a burst, only the first request pays for waking the pacer.
            is_awake = self._is_checking and self._pacer.is_watching
            must_wait_for_slot = self._late_check is not None and self._pool.free_slots <= 0
            if not (is_awake or must_wait_for_slot):
                self._wake()

    def remove(self, request: Request) -> bool:
        """Give up a request, which the caller must settle. Return False if it has started, or was never here."""
        with self._lock:
            if request.line is not None:
                self._queue.remove(request)
            elif request in self._suspended:
                self._end_suspension(request)
            else:
                return self._cancel_run(request)
            self._pool.pending -= 1
            return True

    def remove_last(self, task: str, queue: str, count: int) -> list[Request]:
        """Like ``remove``, for up to ``count`` of a task name's least urgent requests from ``queue``."""
        with self._lock:
            least_urgent = self._queue.least_urgent(self.statistics.by_name[task], queue)
            requests = list(itertools.islice(least_urgent, count))
            for request in requests:
                self.remove(request)
            return requests

    def resume(self, *requests: Request) -> None:
        """End the suspension of some requests, all at once. Those that have been removed meanwhile are ignored."""
        with self._lock:
            for request in requests:
                if request in self._claims:
                    self._answered.append(request)
                elif request in self._suspended:
                    self._put_back(request)
            self.wake()

    def skip_stopped(self) -> None:
        """Let the requests that are revoked or have expired pass their gates, so that they are settled soon."""
        with self._lock:
            for request in [*itertools.chain(*self._queue.lines()), *self._suspended]:
                if request.stopping is not None:
                    continue
                outcome = self._reason_to_skip(request)
                if outcome is not None:
                    request.stopping = outcome
                    self._move_to_skipped(request)
            self.wake()

    def wake(self) -> None:
        """Ask the gates again soon, because one of them may have opened."""
        with self._lock:
            if self._pool.pending:
                self._wake()

    def start_now(self, count: int) -> None:
        """Start up to ``count`` tasks without waiting for an idle loop, which the caller itself keeps busy."""
        self._start_batch(count)

    def on_acked(self) -> None:
        """Note that no task waits for its early ack any longer."""
        self._pacer.on_acked()

    def _wake(self) -> None:
        self._pacer.wake()
        if not self._is_checking and self._pool.pending:
            self._is_checking = True
            self._check_later()

    def _cancel_run(self, request: Request) -> bool:
        """Take a request back from the pool, unless its slot has begun to run it."""
        run = request.run
        if not isinstance(run, TaskRun):
            return False
        if not run.cancel():
            return False
        self.statistics.on_ended(run)
        return True

    def _move_to_skipped(self, request: Request) -> None:
        if request.line is None:
            self._end_suspension(request)
        else:
            self._queue.remove(request)
        self._queue.add(request, self._skipped)

    def _put_back(self, request: Request) -> None:
        stats = self._end_suspension(request).stats
        if request.stopping is not None:
            stats = self._skipped
        self._queue.add(request, stats)

    def _end_suspension(self, request: Request) -> Suspension:
        self._end_claim(request)
        suspension = self._suspended.pop(request)
        if suspension.wait is RATE:
            self.waiting_for_starts -= 1
        return suspension

    def _end_claim(self, request: Request) -> None:
        if request in self._claims:
            self._claims.remove(request)
            self._suspended[request].stats.asking -= 1

    # --- what waits, and why ----------------------------------------------------------------------------------------

    @property
    def in_line(self) -> int:
        """The number of requests that wait, without the suspended ones."""
        return self._queue.length

    def lane_of(self, request: Request) -> Lane:
        """Return the queue and the priority with which a request waits."""
        return self._queue.lane_of(request)

    def waits_for(self, request: Request) -> Wait | None:
        """Return what a request waits for, or None if it is not waiting here."""
        with self._lock:
            if request in self._suspended:
                return self._suspended[request].wait
            if request.line is None:
                return None
            return self.statistics.by_name[request.name].held_by(self._now()) or LOOP

    def backlogs(self) -> list[Backlog]:
        """Return a row for each task name and queue that has requests in line, and one for every other name."""
        with self._lock:
            now = self._now()
            rows: dict[tuple[str, str], Backlog] = {}
            for line in self._queue.lines():
                if line.stats is self._skipped:
                    continue
                queue, _ = line.lane
                key = (line.stats.name, queue)
                row = rows.get(key)  # a name has a line for each priority
                if row is None:
                    row = _backlog(line.stats, queue, now)._replace(waited=now - line[0].received_at)
                rows[key] = row._replace(waiting=row.waiting + len(line), size=line[-1].delivery.size)
            others = [_backlog(each, each.queue, now) for each in self.statistics.by_name.values() if not each.waiting]
            return [*rows.values(), *others]

    def rate_backlogs(self) -> dict[tuple[str, str], int]:
        """Return the numbers of requests that wait for a rate limit, by task name and queue."""
        with self._lock:
            now = self._now()
            counts: dict[tuple[str, str], int] = {}
            for line in self._queue.lines():
                if line.stats.held_by(now) is RATE:
                    key = line.stats.name, line.lane[0]
                    counts[key] = counts.get(key, 0) + self._queue.staying(line)
            return counts

    def message_sizes(self) -> dict[tuple[str, str], int]:
        """Return the bytes of the least urgent message, which stands for all of them, by task name and queue."""
        with self._lock:
            return {(line.stats.name, line.lane[0]): line[-1].delivery.size for line in self._queue.lines()}

    # --- starting ---------------------------------------------------------------------------------------------------

    def _start_batch(self, count: int | None) -> None:
        """Start the tasks that fit into one batch or, while the loop is never idle, up to ``count``."""
        with self._lock:
            self._pacer.begin()
            self.statistics.apply_observations()
            batch = Batch(self._now())
            if self._answered:
                self._start_answered(batch)
            self._start_most_urgent(batch, count)
            self._pacer.end(was_idle=count is None, has_more=bool(self._queue.length or self._answered))

            if self._late_check is not None and self._pool.free_slots > 0:  # the reason to put it off is gone
                self._late_check.cancel()
                self._check_later()
            # A gate that opens before the next check gets a timer of its own, or a high rate could not be reached.
            next_batch_at = min(self._retry_at, batch.now + CHECK_INTERVAL)
            if batch.retry_at < next_batch_at:
                self._retry_at = batch.retry_at
                self._timer.call_at(batch.retry_at, self._retry)

    def _start_answered(self, batch: Batch) -> None:
        """Go on with the requests that were the most urgent a moment ago, and have since had a gate's answer."""
        while self._answered and self._pool.free_slots > 0:
            request = self._answered[0]
            suspension = self._suspended.get(request)
            if suspension is not None and not self._pacer.has_room(suspension.stats):
                return
            self._answered.popleft()
            if suspension is not None:
                self._put_back(request)
                self._offer(request, request.line.stats, batch)

    def _start_most_urgent(self, batch: Batch, count: int | None) -> None:
        pacer = self._pacer
        room = self._pool.free_slots - len(self._claims)
        if count is not None:
            room = min(room, count)
        if room <= 0:
            return
        for request in self._queue.in_order():
            stats = request.line.stats
            if not room:
                return
            if count is None:  # the loop is idle, so the batch's expected cost limits it
                if not pacer.has_room(stats):
                    return
            elif pacer.fills_loop(stats, batch.now):
                continue
            took_slot = self._offer(request, stats, batch)
            if took_slot:
                room -= 1

    def _offer(self, request: Request, stats: TaskStats, batch: Batch) -> bool:
        """Ask the gates, and act on the first objection. Return whether the request has taken or claimed a slot."""
        gates = batch.gates.get(stats)
        if gates is None or request.returned:
            gates = self._gates_for(request, stats, batch)
        if gates:
            for gate in gates:
                answer = gate.acquire(request, stats, batch)
                if answer is not None:
                    return self._hold(request, stats, answer, batch.now)
            for gate in gates:  # only now, since a later gate might have objected
                gate.on_start(request, stats, batch)

        self._queue.remove(request)
        self._pool.pending -= 1
        run = TaskRun(self._pool, self._perform, request, self._end_run)
        request.run = run
        self.statistics.on_started(run, stats, batch.now)
        self._pacer.add(stats)
        self._pool.submit_run(run)
        return True

    def _gates_for(self, request: Request, stats: TaskStats, batch: Batch) -> list[Gate]:
        """Return the gates that concern a request. Those of first deliveries are kept for the rest of the batch."""
        if stats is self._skipped:
            return []
        gates = [gate for gate in self._gates if gate.names is None or stats.name in gate.names]
        if request.returned:
            return gates
        gates = [gate for gate in gates if not gate.redeliveries_only]
        batch.gates[stats] = gates
        return gates

    def _hold(self, request: Request, stats: TaskStats, answer: Wait | Suspend | Divert, now: float) -> bool:
        """Act on a gate's objection. Return whether the request keeps a claim to a slot."""
        if isinstance(answer, Wait):  # it stays in its line
            if answer is not LOOP:
                stats.note_wait(answer, now)
            for gate in self._gates:
                gate.on_wait(request)
            return False

        # It leaves its line, so that the later ones can pass.
        wait = LOOP
        if isinstance(answer, Suspend):
            wait = answer.wait
        self._suspended[request] = Suspension(wait, stats, now)
        if wait is RATE:
            self.waiting_for_starts += 1
        self._queue.remove(request)
        self._call_soon(functools.partial(self._follow_up, request, answer))
        if isinstance(answer, Suspend) and answer.is_brief:
            self._claims.add(request)
            stats.asking += 1
        return request in self._claims

    def _follow_up(self, request: Request, answer: Suspend | Divert) -> None:
        """Do in the consumer loop what may log or yield, which the hub cannot."""
        with self._lock:
            if request not in self._suspended:
                return
            if isinstance(answer, Divert):
                self.remove(request)
        if isinstance(answer, Divert):
            self._divert(request, answer)
        else:
            answer.then(request)

    def _on_run_end(self, run: TaskRun) -> None:
        with self._lock:
            self.statistics.on_ended(run)
            if self._pool.pending:
                can_wait_for_idle_loop = self._pacer.is_watching and run.stats.running
                if not can_wait_for_idle_loop:
                    self._wake()

    # --- in the timer, while requests wait --------------------------------------------------------------------------

    def _retry(self) -> None:
        self._retry_at = math.inf
        self.wake()

    def _check_later(self) -> None:
        can_wait = self._pacer.starts_at_once and self._pool.free_slots <= 0
        if can_wait:
            self._late_check = self._schedule_check(FULL_POOL_CHECKS)
        else:
            self._schedule_check(1)
            self._late_check = None

    def _schedule_check(self, checks: int) -> TimerEntry:
        """Schedule one call that stands for that many checks."""
        due = self._now() + checks * CHECK_INTERVAL
        self._check_due = due
        return self._timer.call_at(due, functools.partial(self._check, due, checks))

    def _check(self, due: float, checks: int) -> None:
        with self._lock:
            if due != self._check_due:  # it was replaced while it waited for the lock
                return
            self._late_check = None
            self._is_checking = bool(self._pool.pending)
            if not self._is_checking:
                return
            self._check_later()
            now = self._now()
            overdue = [each for each in self._claims if now > self._suspended[each].since + ANSWER_TIMEOUT]
            for request in overdue:
                self._end_claim(request)
            self._sample_waits(now, checks)
            for gate in self._gates:
                gate.check(now)
            if now >= self._skip_at:
                self._skip_at = now + SKIP_INTERVAL
                self.skip_stopped()
            self._pacer.check(now - due)

    def _sample_waits(self, now: float, checks: int) -> None:
        is_full = self._pool.free_slots <= 0
        for stats in {line.stats for line in self._queue.lines()}:
            if is_full:
                stats.note_wait(SLOT, now)
            stats.sample_wait(now, checks)


def _backlog(stats: TaskStats, queue: str, now: float) -> Backlog:
    return Backlog(
        task=stats.name,
        queue=queue,
        waiting=0,
        held_by=stats.held_by(now),
        waited=0.0,
        size=0,
        running=stats.running,
        received=stats.received,
        ended=stats.ended,
        awaits_results=bool(stats.awaits_results),
    )
