"""How far the starts of a backlog's tasks stray from the order of their queue."""

from __future__ import annotations

from statistics import median, quantiles

from benchmarks.filling import open_feed
from benchmarks.rates import TASKS
from benchmarks.trial import Figures, Trial

MEDIAN = "places out of order, median"
P95 = "places out of order, p95"
SETTLE_TIME = 3.0  # seconds after the first task, by which all of a worker's processes consume
TIMEOUT = 120.0


def burst(trial: Trial, *, broker: str, count: int, seconds: float = 0.05, cpu_seconds: float = 0.0) -> Figures:
    """Send an idle worker ``count`` tasks at once, which compute for ``cpu_seconds`` and then wait for ``seconds``."""
    with trial.stand(broker) as stand, open_feed(stand.broker) as feed:
        tally = stand.tally
        messages = [feed.template("numbered", (number, seconds, cpu_seconds)).message for number in range(count)]
        feed.send(messages[:1])
        with stand.worker() as worker:
            worker.expect("a task to run", lambda: tally.ended > 0)
            worker.wait(lambda: False, SETTLE_TIME)
            feed.send(messages[1:])
            worker.expect("the backlog to end", lambda: tally.ended >= count, TIMEOUT)
        noted = tally.noted
    starts = sorted(zip(noted[::2], noted[1::2], strict=True))
    distances = [abs(number - place) for place, (_, number) in enumerate(starts)]
    duration = starts[-1][0] - starts[1][0]
    return {MEDIAN: median(distances), P95: quantiles(distances, n=20)[-1], TASKS: count / duration}
