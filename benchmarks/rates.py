"""How fast tasks run, and what each costs: tasks a second, and CPU time of the worker's processes."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.filling import BATCH, Feed, open_feed
from benchmarks.monitor import EVENTS_OF_A_TASK, open_monitor
from benchmarks.session import Session, cpu_seconds
from benchmarks.stand import Stand
from benchmarks.tally import Tally
from benchmarks.trial import Figures, Trial

PATIENCE = 15.0  # seconds
WARMUP_SECONDS, MEASURED_SECONDS = 1.0, 4.0  # of what has no end, or none within our patience
BACKLOG_SECONDS = 10.0  # longer, since small differences count there, and the machine's own speed varies by the second
EMPTYING_INTERVAL = 0.2
SLEEPERS, SLEEP_SECONDS = 5_000, 0.5
SLOTS_TIMEOUT = 180.0
COMPARED = 3_000  # tasks of each of two workers that run at once
COMPARED_WARMUP = 0.04  # of those are left out at each end, where a worker fills and empties its prefetch window
COMPARED_TIMEOUT = 25.0
COMPUTED, COMPUTED_SECONDS = 15_000, 0.001

TASKS = "tasks/s"
CPU = "CPU µs a task"
OVER_IDEAL = "times the ideal"
EXTRA_COST = "% more CPU time"
CPU_WITH, CPU_WITHOUT = "µs with it", "µs without"


def empty_tasks(
    trial: Trial, *, broker: str = "rabbitmq", count: int = 0, results: bool = False, task: str = "noop"
) -> Figures:
    """Tasks that do nothing, or another ``task``: ``count``, or as many as the contender's row says."""
    with trial.stand(broker, results=results) as stand:
        return worked_off(stand, task, count=count or trial.contender.tasks)


def tasks_with_events(trial: Trial) -> Figures:
    """Empty tasks on RabbitMQ, measured until a monitor has received all their events, too."""
    count = trial.contender.tasks
    expected = count * EVENTS_OF_A_TASK if trial.contender.events else 0
    with trial.stand() as stand, open_monitor(stand.broker) as monitor:
        return worked_off(stand, "noop", count=count, delivered=lambda: monitor.received() >= expected)


def cost_of_setting(trial: Trial, *, flag: str, on: str) -> Figures:
    """CPU time of a task that computes for 3 ms and waits five times, with a setting ``on`` and with it off."""
    with_it, without = _side_by_side(trial, "redis", ((flag, on), (flag, "no")), COMPARED, "typical")
    return {EXTRA_COST: 100 * (with_it / without - 1), CPU_WITH: with_it, CPU_WITHOUT: without}


def _side_by_side(trial: Trial, broker: str, flags: Sequence[Sequence[str]], count: int, task: str) -> list[float]:
    """CPU time of a task in each of two workers with these flags."""
    with trial.stand(broker) as one, trial.stand(broker) as other:
        for stand in (one, other):
            stand.send(task, count=count)
        return run_together((one, other), count, flags)


def run_together(stands: Sequence[Stand], count: int, flags: Sequence[Sequence[str]] = ((), ())) -> list[float]:
    """Return the CPU time of a task on each of two stands, whose queues hold ``count`` tasks.

    Two runs differ by more than the few percent that are looked for. So both workers run at once on the same
    processors, and are measured until the first has finished: what disturbs one disturbs the other.
    """
    one, other = stands
    one.settle()
    other.settle()
    warmup = count * COMPARED_WARMUP
    with one.worker(*flags[0]) as first, other.worker(*flags[1]) as second:
        both = (first, one.tally), (second, other.tally)
        first.expect("its first tasks to end", lambda: one.tally.ended > warmup)
        second.expect("its first tasks to end", lambda: other.tally.ended > warmup)
        before = [Sample.take(*each) for each in both]
        first.wait(lambda: any(tally.ended >= count - warmup for _, tally in both), COMPARED_TIMEOUT)
        after = [Sample.take(*each) for each in both]
    return [earlier.until(later)[CPU] for earlier, later in zip(before, after, strict=True)]


def worked_off(
    stand: Stand, task: str, *arguments: Any, count: int, delivered: Callable[[], bool] = lambda: True
) -> Figures:
    """Start the worker on a queue of ``count`` tasks, and measure it from the end of the first to that of the last.

    ``delivered`` is asked again and again, and says whether all has arrived that tasks send elsewhere.

    To the very last, because some take thousands of messages and then run thousands of tasks: cut off at a moment, they
    would be measured with too many of the ones or of the others. One that is slower than our patience is measured for
    some further seconds instead: Celery with its default flags does its first two hundred tasks fast. SAQ may run a few
    tasks twice, and so end more than there are.
    """
    stand.send(task, *arguments, count=count)
    stand.settle()
    tally = stand.tally
    with stand.worker() as worker:
        worker.expect("a task to end", lambda: tally.ended > 0)
        before = Sample.take(worker, tally)
        if not worker.wait(lambda: delivered() and tally.ended >= count, PATIENCE):
            before = Sample.take(worker, tally)
            worker.wait(lambda: delivered() and tally.ended >= count, MEASURED_SECONDS)
        return before.until(Sample.take(worker, tally))


def steady(
    worker: Session, tally: Tally, meanwhile: Callable[[], None] = lambda: None, measured: float = MEASURED_SECONDS
) -> Figures:
    """Measure for ``measured`` seconds what goes on without an end; ``meanwhile`` is called again and again."""

    def wait(seconds: float) -> None:
        worker.wait(lambda: meanwhile() is not None, seconds)

    worker.expect("a task to end", lambda: tally.ended > 0)
    wait(WARMUP_SECONDS)
    before = Sample.take(worker, tally)
    wait(measured)
    return before.until(Sample.take(worker, tally))


@dataclass(frozen=True, slots=True)
class Sample:
    """How many tasks have ended, and what that took, at one moment."""

    tasks: int
    seconds: float
    cpu_seconds: float

    @classmethod
    def take(cls, worker: Session, tally: Tally) -> Sample:
        pids = worker.pids()
        return cls(tally.ended, time.monotonic(), cpu_seconds(pids))

    def until(self, later: Sample) -> Figures:
        """Tasks a second, and CPU microseconds of each. Raises RuntimeError if none has ended between the two."""
        tasks, seconds = later.tasks - self.tasks, later.seconds - self.seconds
        if not tasks:
            raise RuntimeError(f"expected more tasks to end, but after {self.tasks} none did for {seconds:.1f} s")
        return {
            TASKS: tasks / seconds,
            CPU: (later.cpu_seconds - self.cpu_seconds) / tasks * 1e6,
        }


def sent_tasks(trial: Trial, *, way: str, emptied: bool = True) -> Figures:
    """Tasks that a client sends, in one of the ways of publishing.py. Nobody runs them.

    ``emptied``: the queue is emptied now and then. With 20,000 messages in it, RabbitMQ stops for 0.1 s at a time to
    tidy up its memory, which happens the sooner, the faster a client sends.
    """
    with trial.stand("rabbitmq") as stand, open_feed(stand.broker) as feed:
        module = ("-m", "gevent.monkey", "--module", "benchmarks.publishing")
        with stand.run("python", *module, trial.contender.app, way) as client:
            return steady(client, stand.tally, at_intervals(EMPTYING_INTERVAL if emptied else math.inf, feed.empty))


def at_intervals(seconds: float, call: Callable[[], None]) -> Callable[[], None]:
    """``call``, for one who calls much more often than each so many ``seconds``."""
    due_at = 0.0

    def call_if_due() -> None:
        nonlocal due_at
        if time.monotonic() >= due_at:
            call()
            due_at = time.monotonic() + seconds

    return call_if_due


def sleeping_tasks(trial: Trial) -> Figures:
    """5,000 tasks that wait half a second, a thousand at once: how much longer they take than 2.5 seconds."""
    slots = 1_000
    with trial.stand("rabbitmq", slots=slots) as stand:
        stand.send("sleep", SLEEP_SECONDS, count=SLEEPERS)
        stand.settle()
        tally = stand.tally
        with stand.worker() as worker:
            worker.expect("a task to begin", lambda: tally.begun > 0)
            began = time.monotonic()
            worker.expect("all tasks to end", lambda: tally.ended == SLEEPERS)
            seconds = time.monotonic() - began
    return {OVER_IDEAL: seconds / (SLEEPERS * SLEEP_SECONDS / slots)}


def computing_tasks(trial: Trial, *, brokers: Mapping[str, str]) -> Figures:
    """Tasks a second that compute for a millisecond, by broker. ``brokers``: what it is called -> its name here."""
    return {title: _computed(trial, broker) for title, broker in brokers.items()}


def _computed(trial: Trial, broker: str) -> float:
    with trial.stand(broker) as stand:
        stand.send("compute", COMPUTED_SECONDS, count=COMPUTED)
        stand.settle()
        tally, processes = stand.tally, trial.contender.processes
        with stand.worker() as worker:
            worker.expect("each process to end a task", lambda: sum(map(bool, tally.ended_in_each)) >= processes)
            return steady(worker, tally)[TASKS]


def by_backlog(trial: Trial, *, broker: str = "rabbitmq", backlogs: Sequence[int]) -> Figures:
    """CPU time of a task with more and more tasks in the queue, which is kept about as long as it was."""
    found = {}
    for backlog in backlogs:
        with trial.stand(broker) as stand, open_feed(stand.broker) as feed:
            queue = SteadyQueue(feed, stand.tally, backlog)
            while queue.has_room:
                queue.top_up()
            with stand.worker() as worker:
                found[f"{backlog:,}"] = steady(worker, stand.tally, queue.top_up, BACKLOG_SECONDS)[CPU]
    return found


class SteadyQueue:
    """Keeps ``backlog`` empty tasks waiting or running, by the worker's own count."""

    def __init__(self, feed: Feed, tally: Tally, backlog: int) -> None:
        self._feed = feed
        self._tally = tally
        self._backlog = backlog
        self._sent = 0
        self._template = feed.template("noop", (), durable=False)
        self._batch = min(BATCH, backlog // 5)

    @property
    def has_room(self) -> bool:
        """Whether a batch may be sent."""
        return self._tally.ended + self._backlog >= self._sent + self._batch

    def top_up(self) -> None:
        """Send one batch if there is room for it, and no more: the worker may be faster than the broker."""
        if self.has_room:
            self._feed.send(self._template.copies(range(self._sent, self._sent + self._batch)))
            self._feed.confirm()
            self._sent += self._batch


def by_slots(trial: Trial, *, slots: Sequence[int]) -> Figures:
    """CPU time of a task in workers with more and more slots.

    Tasks wait a tenth of a millisecond for each slot there is, so that at 10,000 tasks a second all slots are in use.
    """
    return {f"{number:,}": _cost_with_slots(trial, number) for number in slots}


def _cost_with_slots(trial: Trial, slots: int) -> float:
    """Counted from before the tasks are sent: with many slots, much of the work is done before the first task ends."""
    count = max(trial.contender.tasks, 2 * slots)
    with trial.stand("rabbitmq", slots=slots) as stand, stand.worker() as worker:
        tally = stand.tally
        stand.send("noop", count=1)
        worker.expect("the worker to be ready", lambda: tally.ended == 1)
        before = Sample.take(worker, tally)
        stand.send("sleep", slots / 10_000, count=count)
        worker.expect("all tasks to end", lambda: tally.ended == 1 + count, SLOTS_TIMEOUT)
        return before.until(Sample.take(worker, tally))[CPU]
