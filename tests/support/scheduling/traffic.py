"""Live traffic through the real scheduler and policy of ``simulated_worker``, with a fake clock.

    traffic = Traffic(tmp_path, lambda call: "HTTP 429" if call.account == 1 else 0.2)
    traffic.steady(5, until=60)
    traffic.burst(30, at=20, account=1)
    traffic.play(60).wait(0.99, but_account=1)

The service is a function that answers a Call with its seconds, or with a refusal. Tasks catch refusals.
"""

import math
import random
from collections import Counter
from dataclasses import dataclass
from functools import partial

from greenworker.execution.auto_concurrency.policy import ConcurrencyPolicy

from greenworker.base.observations import BROKEN_RESPONSE, BodyEnded, CallEnded, CallStarted
from greenworker.execution.scheduling.stats import Statistics
from greenworker.protocol.message import TaskMessage
from tests.support.scheduling.simulated_worker import HELD, STEP, Worker, World, pause

CORES = 2
TIMEOUT = 5.0
RETRY_AFTER = 30.0


@dataclass
class Call:
    """One task. Without a ``host``, it only waits. The fields from ``started_at`` on are set when it starts."""

    sent_at: float
    account: int
    host: str | None = "api:443"
    task: str = HELD
    stream_seconds: float = 0.0  # of the body, after the headers
    breaks_at: float = math.inf  # other calls at once, from which the body breaks off at its end
    retries: int = 0
    started_at: float = math.inf
    at_once: int = 0  # the other calls that its host is serving
    refusal: str = ""


class Traffic(World):
    """With ``is_fixed``, the workers have as many slots as the ``baseline``, like prefork."""

    def __init__(self, folder, service, *, seed=0, workers=1, baseline=CORES, is_fixed=False, can_release=True):
        super().__init__(folder, can_release=can_release)
        self.service = service
        self.dice = random.Random(seed)
        self.calls = []
        self.serving = Counter()
        self.warnings = []
        self._began_at = self.clock.monotonic()
        self.workers = [CallingWorker(self, baseline, is_fixed) for _ in range(workers)]

    @property
    def now(self):
        return self.clock.monotonic() - self._began_at

    def burst(self, count, at, account=None, **options):
        """Send tasks of one account, or else of twenty."""
        for _ in range(count):
            call = Call(at, self.dice.randrange(100, 120) if account is None else account, **options)
            self.calls.append(call)
            message = TaskMessage(str(len(self.calls)), call.task, args=[call], priority=0, retries=call.retries)
            self.timer.call_at(self._began_at + at, partial(self.publish, message, "celery"))

    def steady(self, rate, until, since=0.0, hosts=("api:443",), **options):
        at = since
        while (at := at + self.dice.expovariate(rate)) < until:
            self.burst(1, at, host=self.dice.choice(hosts), **options)

    def play(self, until):
        while self.now < until:
            self.clock.advance(STEP)
            self.timer.run_due()
            self.workers.append(self.workers.pop(0))
            while sum(worker.source.deliver_next() for worker in self.workers):  # in turns, as a broker does
                pass
            for worker in self.workers:
                worker.step()
        return self

    def skip(self, until):
        """Jump over a lull."""
        self.clock.advance(until - self.now)
        return self

    def wait(self, quantile, since=0.0, task=HELD, but_account=None):
        """Return a quantile of the seconds until a task has started, or until now."""
        calls = [each for each in self.calls if each.task == task and each.account != but_account]
        waits = [min(each.started_at, self.now) - each.sent_at for each in calls if since <= each.sent_at <= self.now]
        return sorted(waits)[int(quantile * (len(waits) - 1))]

    def started_between(self, since, until):
        return [each for each in self.calls if since <= each.started_at < until]

    def refused(self):
        return sum(bool(each.refusal) for each in self.calls)


class CallingWorker(Worker):
    def __init__(self, traffic, baseline, is_fixed):
        self.baseline = baseline
        self.policy = ConcurrencyPolicy(
            floor=None if is_fixed else CORES,
            baseline=baseline,
            memory_budget=1 << 40,
            log=lambda text: None,
            warn=traffic.warnings.append,
        )
        super().__init__(traffic, (), slots=baseline if is_fixed else 1_000)

    def _make_statistics(self):
        return Statistics(self.policy, lambda: 100, self.world.clock, self.pool.size, is_green=True)

    def run_body(self, request, run):
        traffic = self.world
        (call,) = request.args
        call.started_at = traffic.now
        call.at_once = traffic.serving[call.host]
        answer = traffic.service(call)
        if call.host is None:
            self._sleep(answer)
            return
        run.observe(CallStarted(0, call.host))
        if isinstance(answer, str):
            call.refusal = answer
            self._sleep(TIMEOUT if answer == "timeout" else STEP)
            run.observe(CallEnded(0, answer, RETRY_AFTER, call.account))
            return
        traffic.serving[call.host] += 1
        self._sleep(answer)
        run.observe(CallEnded(0, account=call.account, is_streamed=bool(call.stream_seconds), has_body=True))
        self._sleep(call.stream_seconds)
        if call.at_once >= call.breaks_at:
            call.refusal = BROKEN_RESPONSE
        run.observe(BodyEnded(0, call.refusal))
        traffic.serving[call.host] -= 1

    def _sleep(self, seconds):
        clock = self.world.clock
        end = clock.seconds + seconds - STEP / 2
        while clock.seconds < end:
            pause()
