"""What it costs a busy worker that Prometheus asks for its metrics every 15 seconds, as it commonly does.

The rates of two runs differ by far more than the percent that is looked for. So the supervisor, which answers, shares
the worker's processor, and its share of their CPU time is measured: by so much fewer tasks are run.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import httpx

from benchmarks.filling import open_feed
from benchmarks.rates import COMPUTED_SECONDS, at_intervals
from benchmarks.session import Session, cpu_seconds
from benchmarks.trial import Figures, Trial
from greenworker.protocol.metrics import MAX_SERIES

SECONDS = 10.0  # of each of the two measurements
USUAL_INTERVAL = 15  # seconds between scrapes. The measurement scrapes each second, and divides by this.
EACH = 150  # calls of each task

COST = "% of the CPU time"
SCRAPED, UNSCRAPED = "% with", "% without"


def scraped(trial: Trial) -> Figures:
    """Tasks of 200 names that compute for a millisecond, so that all metrics have changed at each scrape."""
    with trial.stand() as stand, tempfile.TemporaryDirectory() as folder:
        with open_feed(stand.broker) as feed:
            calls = [feed.template(f"shop.tasks.compute_{name}", [COMPUTED_SECONDS]) for name in range(MAX_SERIES)]
            for number in range(EACH):
                feed.send([call.copies([number])[0] for call in calls])
                feed.confirm()
        path = str(Path(folder) / "http")
        client = httpx.Client(transport=httpx.HTTPTransport(uds=path), base_url="http://worker", timeout=10.0)
        with client, stand.worker("--http-listen", f"unix:{path}") as worker:
            worker.expect("each task to end", lambda: stand.tally.ended > 5 * MAX_SERIES)
            without = _supervisors_share(worker, lambda: None)
            scrape = partial(_scrape, client)
            scrape()
            share = _supervisors_share(worker, at_intervals(1.0, scrape))
            if stand.tally.ended >= EACH * MAX_SERIES:
                raise RuntimeError("expected the worker to be busy to the end, but its queue ran empty")
    return {COST: (share - without) / USUAL_INTERVAL, SCRAPED: share, UNSCRAPED: without}


def _scrape(client: httpx.Client) -> None:
    client.get("/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"}).raise_for_status()


def _supervisors_share(worker: Session, meanwhile: Callable[[], None]) -> float:
    """Percent of the CPU time of all processes."""
    pids = worker.pids()
    supervisor, everybody = cpu_seconds([worker.pid]), cpu_seconds(pids)
    worker.wait(lambda: meanwhile() is not None, SECONDS)
    return 100 * (cpu_seconds([worker.pid]) - supervisor) / (cpu_seconds(pids) - everybody)
