"""Rates per key and circuit breakers: limits whose messages wait in side queues for a point in time.

The rules of ``limiter`` hold here. Unlike with ``max_running``, a permit is never handed from one task to the next,
which also needs a start of the rate and the breaker's consent. So whenever a side queue may move on, it is *wanted*,
and one job asks the store about all wanted side queues and all new requests together.

Rules:

* A key with a backlog costs a worker one timer, and at most ``KeyedLimit.batch`` messages in memory.
* A start that was reserved for a message that does not exist, or does not run, is returned to the store.
* Outcomes reach the breakers before later requests are admitted.
"""

from __future__ import annotations

import functools
import itertools
import random
import time
from collections import Counter, deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

from greenworker.base.clock import TimerEntry
from greenworker.broker.limits.breaker import CLOSED, Breaker
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.store import HORIZON, NO_MARK, PermitClaim, SideQueue, StartsClaim
from greenworker.execution.middleware.breakers import Breakers, RunReport, report_of
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Suspend
from greenworker.execution.scheduling.gates.key_quotas import KeyQuotas
from greenworker.execution.scheduling.gates.limiter import CHECK_DELAY, Limiter, Permit
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import RATE

MAX_FETCHED = 500  # messages of all keys that are fetched and have not started
MAX_ASKED = 100  # requests, and side queues, per job
MIN_WAIT, MAX_WAIT = 0.1, 30.0  # seconds between two questions about a key that must wait
EARLY = 0.002  # seconds by which a task may start before its time, since timers are not exact


@dataclass(slots=True)
class Question:
    """Asks for up to ``wanted`` permits. A request has an ``answer``, and may ask whether the permit ``held`` is valid.

    The other fields are filled in step by step. ``delay`` is the seconds until the first start, and ``wait`` until
    it is worth asking again, if that depends on time.
    """

    side: SideQueue
    limit: KeyedLimit
    wanted: int
    answer: Future[Permit | None] | None = None
    held: Permit | None = None
    request: Request | None = None
    breaker: Breaker = CLOSED
    allowed: int | None = None
    delay: float = 0.0
    wait: float | None = None
    permits: list[Permit] = field(default_factory=list)

    def admits(self, held: Permit) -> bool:
        """Return whether the breaker still allows what it did when ``held`` was granted."""
        if self.allowed is None or self.allowed >= held.claim.permits:
            return True
        is_same_recovery = held.breaker.opened_at == self.breaker.opened_at
        return is_same_recovery and 0 < held.claim.group_permits <= self.allowed


class TimedLimiter(Limiter):
    """Manages the permits of timed limits. It changes its collections by single operations, and needs no lock."""

    def __init__(self, *, breakers: Breakers, **services: Any) -> None:
        super().__init__(**services)
        self._breakers = breakers
        self._quotas = KeyQuotas(self._client.store, self._clock, self._family)
        self._confirmed: set[Request] = set()  # their breaker has agreed, and they have not waited since
        self._arrivals: deque[Question] = deque()
        self._reports: deque[RunReport] = deque()
        self._returned: deque[StartsClaim] = deque()
        self._unmarked: dict[str, SideQueue] = {}  # by name, those with new messages
        self._wanted: dict[str, SideQueue] = {}  # by name, the longest wanted first
        # By name, for those that wait for a point in time, with that time. The timer may look again before it.
        self._timers: dict[str, tuple[TimerEntry, SideQueue, float]] = {}
        self._fetched: dict[str, str] = {}  # holder -> side queue, of the permits whose tasks have not started
        self._recovering: set[SideQueue] = set()  # those whose breakers may allow more by the next sweep
        self._is_job_due = False
        breakers.on_closed.append(self._wake_all)

    # --- requests -----------------------------------------------------------------------------------------------

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        """Get a permit, and wait for its start."""
        permit = self._permits.get(request)
        if permit is None:
            return super().acquire(request, stats, batch)
        if permit.due - batch.now <= EARLY:
            return None
        self._confirmed.discard(request)
        return Suspend(RATE, functools.partial(self._resume_at, permit.due))

    def acquire_last(self, request: Request, now: float) -> Answer:
        """Ask the breaker again after any wait: it may have opened since."""
        permit = self._permits.get(request)
        if permit is None:
            self._quotas.cancel(request)  # it has given its permit up, and so has missed its start
            return super().acquire_last(request, now)
        if self._by_name[permit.side.task].quotas and not self._quotas.has_start(request, now):
            return self._suspend_to_ask(permit.side, request, now)
        if request in self._confirmed or self._by_name[permit.side.task].breaker is None:
            return None
        return self._suspend_to_ask(permit.side, request, now)

    def on_wait(self, request: Request) -> None:
        self._confirmed.discard(request)

    def _resume_at(self, due: float, request: Request) -> None:
        self._timer.call_at(due, functools.partial(self._resume, request))

    def _request_permit(self, side: SideQueue, request: Request) -> Future[Permit | None]:
        held = self._permits.get(request)
        answer: Future[Permit | None] = Future()
        self._arrivals.append(Question(side, self._by_name[side.task], int(held is None), answer, held, request))
        self._work_soon()
        return answer

    def _on_answer(self, side: SideQueue, request: Request, had_permit: bool, answer: Future[Permit | None]) -> None:
        if request not in self._asked_at:  # it has left while its start was being booked
            self._quotas.cancel(request)
        elif answer.exception() is None:
            self._confirmed.add(request)
        super()._on_answer(side, request, had_permit, answer)

    def _keep(self, request: Request, permit: Permit) -> None:
        """Renew a permit only once it has a message: renewals keep its side queue from being deleted."""
        if request not in self._permits:
            self._client.start_renewing(permit.claim)
        super()._keep(request, permit)
        if permit.due > self._unused_since.get(request, permit.due):  # its quotas have booked a later start
            self._unused_since[request] = permit.due

    def on_release(self, request: Request) -> None:
        self._confirmed.discard(request)
        if self._quotas.cancel(request):
            self._work_soon()
        super().on_release(request)

    def before_run(self, request: Request) -> None:
        permit = self._permits.get(request)
        if permit is None:
            return
        if self._quotas.on_start(request):
            self._work_soon()
        if permit.breaker.opened_at and not permit.breaker.growing_since:
            limit = self._by_name[permit.side.task]
            self._reports.append(RunReport(permit.side.key, limit, permit.breaker, is_start=True))
            self._work_soon()
        if self._fetched.pop(permit.claim.holder, ""):
            self._want(permit.side)

    def on_skipped(self, request: Request, outcome: Outcome) -> None:
        """Return the start of a revoked or expired task, so that a backlog of them does not take its time."""
        if (permit := self._pop_permit(request)) is not None:
            self._release(permit)
            self._check_soon(permit.side)

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        permit = self._permits.get(request)
        if permit is not None and (limit := self._by_name[permit.side.task]).breaker is not None:
            report = report_of(permit.side.key, limit, permit.breaker, request, outcome)
            if report is not None:
                self._reports.append(report)
                self._work_soon()

    # --- permits ------------------------------------------------------------------------------------------------

    def _pass_on(self, permit: Permit) -> None:
        self._fetched.pop(permit.claim.holder, None)
        if permit.mark == NO_MARK:
            super()._release(permit)
        else:
            self._on_release_refused(permit, permit.mark)

    def _give_up(self, permit: Permit) -> None:
        self._return_start(permit)
        super()._give_up(permit)
        self._work_soon()

    def _on_release_refused(self, permit: Permit, mark: str) -> None:
        """Release the permit although messages may wait, and then ask for a new one."""
        self._client.stop_renewing(permit.claim)
        self._client.release(replace(permit.claim, side="")).add_done_callback(lambda _: self._want(permit.side))

    def _release(self, permit: Permit) -> None:
        """Release a permit that was not used, and return its start."""
        self._return_start(permit)
        super()._release(permit)
        self._work_soon()

    def _return_start(self, permit: Permit) -> None:
        self._fetched.pop(permit.claim.holder, None)
        limit = self._by_name[permit.side.task]
        if limit.rate is not None and not limit.quotas:
            self._returned.append(self._starts_claim(permit.side, limit, -1))
            self._cancel_timer(permit.side.name)

    def _return_starts(self, claims: Sequence[StartsClaim]) -> None:
        if claims:
            self._client.store.reserve_all(claims)

    def _starts_claim(self, side: SideQueue, limit: KeyedLimit, wanted: int) -> StartsClaim:
        assert limit.rate is not None
        return StartsClaim(
            side.key if limit.shared_rate else f"{side.key}@{self._family}", limit.rate, wanted, limit.burst
        )

    # --- side queues --------------------------------------------------------------------------------------------

    def _check_soon(self, side: SideQueue) -> None:
        is_first = not self._unmarked
        self._unmarked[side.name] = side
        if is_first:
            self._timer.call_later(CHECK_DELAY, self._work_soon)

    def _offer(self, sides: Sequence[SideQueue]) -> None:
        while self._recovering:
            self._want(self._recovering.pop())
        for side in sides:
            self._want(side)

    def _want(self, side: SideQueue) -> None:
        """Have the next job ask about ``side``, unless its time has not come."""
        if side.name not in self._timers:
            self._wanted[side.name] = side
        if self._wanted:
            self._work_soon()

    def _want_in(self, side: SideQueue, delay: float) -> None:
        self._cancel_timer(side.name)
        due = self._clock.monotonic() + delay
        delay = max(MIN_WAIT * random.uniform(0.5, 1.0), delay)  # jitter, so that workers take turns
        delay = min(delay, self._max_wait())
        self._timers[side.name] = self._timer.call_later(delay, functools.partial(self._wake, side)), side, due
        self._mark_full(side, delay)

    def closed_for(self, side: SideQueue) -> tuple[float, bool]:
        found = self._timers.get(side.name)
        if found is None:
            return 0.0, False
        return max(0.0, found[2] - self._clock.monotonic()), False

    def _max_wait(self) -> float:
        return MAX_WAIT

    def _room(self) -> int:
        """Return how many more messages may be fetched now."""
        return MAX_FETCHED - len(self._fetched)

    def _cancel_timer(self, name: str) -> None:
        if (found := self._timers.pop(name, None)) is not None:
            found[0].cancel()

    def _wake(self, side: SideQueue) -> None:
        self._cancel_timer(side.name)
        self._want(side)

    def _wake_all(self) -> None:
        for _, side, _ in list(self._timers.values()):
            self._wake(side)

    # --- in the thread of LimitClient ---------------------------------------------------------------------------

    def _work_soon(self) -> None:
        if not self._is_job_due:
            self._is_job_due = True
            self._client.call(self._work)

    def _work(self) -> None:
        self._is_job_due = False
        arrivals = _take(self._arrivals, MAX_ASKED)  # before the reports, which then include all earlier ones
        try:
            self._breakers.record(_take(self._reports, len(self._reports)))
            self._return_starts(_take(self._returned, len(self._returned)))
            self._mark_new()
            questions = arrivals + self._take_wanted()
            self._ask_breakers(questions)
            self._ask_rates(questions)
            self._quotas.ask(questions)
            self._ask_permits(questions)
            denied = {each.side for each in arrivals if not each.permits}
            self._listing.mark(*denied)  # before their first messages, which a crash must not hide
        except Exception as exc:  # any error must reach the waiting requests; the sweep finds the side queues again
            for each in arrivals:
                assert each.answer is not None
                each.answer.set_exception(exc)
            raise
        else:
            for each in questions:
                self._conclude(each)
        finally:
            if self._arrivals or self._unmarked or (self._wanted and self._room() > 0):
                self._work_soon()

    def _mark_new(self) -> None:
        sides = [self._unmarked.pop(name) for name in list(itertools.islice(self._unmarked, MAX_FETCHED))]
        self._listing.mark(*sides)
        self._wanted |= {side.name: side for side in sides if side.name not in self._timers}

    def _take_wanted(self) -> list[Question]:
        room, questions = self._room(), []
        stalled = self._stalled_sides()
        fetched = Counter(list(self._fetched.values()) if self._wanted else ())
        for name in list(itertools.islice(self._wanted, MAX_ASKED)):
            if room <= 0:
                break
            side = self._wanted.pop(name)
            limit = self._by_name[side.task]
            wanted = min(room, limit.batch - fetched[name])
            is_waiting = name in self._timers or name in stalled
            if wanted > 0 and not is_waiting and self._side_queues.is_consumed(side.origin):
                questions.append(Question(side, limit, wanted))
                room -= wanted
        return questions

    def _ask_breakers(self, questions: Sequence[Question]) -> None:
        stored = self._breakers.read([each.side.key for each in questions if each.limit.breaker is not None])
        now = time.time()
        for each in questions:
            if each.limit.breaker is None:
                if each.held is not None:  # it asks for a start of its quotas
                    each.permits = [each.held]
                continue
            each.breaker = Breaker.of(stored[each.side.key])
            each.allowed = each.breaker.allowed(each.limit.breaker, now)
            if each.allowed is not None:
                each.wanted = min(each.wanted, each.allowed)
            if each.allowed == 0:
                each.wait = each.breaker.until - now
            elif each.held is not None and each.admits(each.held):
                each.permits = [replace(each.held, breaker=each.breaker)]

    def _ask_rates(self, questions: Sequence[Question]) -> None:
        metered = [each for each in questions if each.limit.rate is not None and not each.limit.quotas and each.wanted]
        claims = [self._starts_claim(each.side, each.limit, each.wanted) for each in metered]
        answers = self._client.store.reserve_all(claims) if claims else []
        for each, claim, starts in zip(metered, claims, answers, strict=True):
            if starts.count < each.wanted:
                each.wait = starts.delay + starts.count / claim.rate - HORIZON * 0.8
            each.wanted, each.delay = starts.count, starts.delay

    def _ask_permits(self, questions: Sequence[Question]) -> None:
        now, asking = self._clock.monotonic(), [each for each in questions for _ in range(each.wanted)]
        claims = [self._claim_for(each) for each in asking]
        answers = self._client.store.acquire(claims) if claims else []
        for each, claim, answer in zip(asking, claims, answers, strict=True):
            if answer.holder == claim.holder:
                due = now + each.delay + (len(each.permits) / each.limit.rate if each.limit.rate else 0.0)
                each.permits.append(Permit(claim, each.side, answer.mark, due, each.breaker))
        short = [each for each in questions if each.limit.rate is not None and len(each.permits) < each.wanted]
        reserved = [each for each in short if not each.limit.quotas]
        self._return_starts([self._starts_claim(q.side, q.limit, len(q.permits) - q.wanted) for q in reserved])
        for each in short:
            each.wait = None  # it waits for a task to finish

    def _claim_for(self, question: Question) -> PermitClaim:
        """Return a claim under which runs from before the breaker opened count only towards ``max_running``."""
        if not question.breaker.opened_at or question.allowed is None:
            return self._claim(question.side, at_most=question.allowed)
        claim = self._claim(question.side)
        group = f"{question.breaker.opened_at}:"
        return replace(claim, holder=group + claim.holder, group=group, group_permits=question.allowed)

    def _conclude(self, question: Question) -> None:
        side, permits = question.side, question.permits
        if question.answer is not None:
            question.answer.set_result(permits[0] if permits else None)
            return
        if question.wait is not None:
            self._want_in(side, question.wait)
        elif not permits:
            self._mark_full(side)
            if question.breaker.opened_at:
                self._recovering.add(side)
        for permit in permits:
            self._fetched[permit.claim.holder] = side.name
        if permits:
            self._hand_over(permits, swept=True)


def _take[Item](items: deque[Item], count: int) -> list[Item]:
    return [items.popleft() for _ in range(min(count, len(items)))]
