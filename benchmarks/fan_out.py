"""Webhooks to many HTTPS hosts from one core: the steady rate of a backlog, and the memory of many calls at once."""

from __future__ import annotations

import resource
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from benchmarks.filling import open_feed
from benchmarks.hosts import ALL_HEALTHY, HANGING, Hosts
from benchmarks.memory import MEGABYTE
from benchmarks.mixed import PSS
from benchmarks.processors import on_at_most
from benchmarks.rates import CPU, TASKS, Sample
from benchmarks.session import Session, cpu_seconds
from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial

TASK = "deliver"
HOSTS = 100
RESPONSE_SECONDS = 0.3
CALL_TIMEOUT = 3.0
WARMUP_SECONDS, MEASURED_SECONDS = 4.0, 10.0
MANY_HOSTS_WARMUP_SECONDS = 8.0  # for a shared client to connect to all, and for the first calls that hang to end
# Under Celery and Dramatiq, each new connection of a Session loads the CA file, until its pools are full.
SESSION_WARMUP_SECONDS = 12.0
OPEN_TIMEOUT = 120.0

SLOTS = "`-c`"
RATE = "deliveries/s"
DELIVERY_CPU = "CPU ms a delivery"
FAILED = "% failed"
HOSTS_CPU = "% of a core for the hosts"  # near 100, they would be the limit instead of the worker
SECONDS = "seconds until all are open"
TOTAL_CPU = "CPU seconds"


def steady(
    trial: Trial, *, hosts: int = HOSTS, kinds: Sequence[str] = ALL_HEALTHY, warmup: float = WARMUP_SECONDS
) -> Figures:
    """Measure the successful deliveries out of a backlog, after a warm-up that begins with the first of them."""
    contender = trial.contender
    if contender.client == "requests.Session" and contender.package != "greenworker":
        warmup = SESSION_WARMUP_SECONDS
    count = int(contender.slots / RESPONSE_SECONDS * (warmup + MEASURED_SECONDS + 1))  # more than the slots can do
    with _delivering(trial, hosts, kinds, count, CALL_TIMEOUT) as (stand, worker, _):
        tally = stand.tally
        worker.expect("a delivery to succeed", lambda: tally.ended > 0)
        time.sleep(warmup)
        # A slow machine is still opening connections after those seconds, so count the deliveries too.
        least = int(contender.slots * warmup)
        worker.expect(f"{least} deliveries to succeed", lambda: tally.ended >= least, OPEN_TIMEOUT)
        before, failed_before = Sample.take(worker, tally), len(tally.noted)
        own_cpu = time.process_time()
        time.sleep(MEASURED_SECONDS)
        own_cpu = time.process_time() - own_cpu
        after, failed_after = Sample.take(worker, tally), len(tally.noted)
        megabytes = worker.pss_bytes() / MEGABYTE
    if after.tasks + failed_after > count - contender.slots:
        raise RuntimeError(f"expected the backlog of {count} tasks to last until the end of the measurement")
    figures = before.until(after)
    failed = failed_after - failed_before
    return {
        SLOTS: contender.slots,
        RATE: figures[TASKS],
        DELIVERY_CPU: figures[CPU] / 1_000,
        PSS: megabytes,
        FAILED: 100 * failed / (failed + after.tasks - before.tasks),
        HOSTS_CPU: 100 * own_cpu / MEASURED_SECONDS,
    }


def all_at_once(trial: Trial) -> Figures:
    """Measure a worker from its command until each of its slots waits for a host that does not answer."""
    count = trial.contender.slots
    with _delivering(trial, HOSTS, (HANGING,), count, OPEN_TIMEOUT) as (stand, worker, hosts):
        worker.expect(f"{count} requests", lambda: hosts.requests >= count or bool(stand.tally.noted), OPEN_TIMEOUT)
        if stand.tally.noted:
            raise RuntimeError(f"expected {count} open calls, but one failed after {hosts.requests} requests")
        return {
            SECONDS: time.monotonic() - worker.started_at,
            TOTAL_CPU: cpu_seconds(worker.pids()),
            PSS: worker.pss_bytes() / MEGABYTE,
        }


@contextmanager
def _delivering(
    trial: Trial, host_count: int, kinds: Sequence[str], count: int, timeout: float
) -> Iterator[tuple[Stand, Session, Hosts]]:
    """Start the hosts, and then the worker with a backlog of ``count`` deliveries that go to each host in turn."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with trial.stand("redis", slots=trial.contender.slots) as stand:
        hosts = Hosts(stand.folder, host_count, kinds, RESPONSE_SECONDS)
        stand.processors = on_at_most(1)
        stand.environ = {
            **{name: value for name, value in stand.environ.items() if not name.lower().endswith("_proxy")},
            "BENCH_CLIENT": trial.contender.client,
            "BENCH_HOSTS": str(host_count),
            "BENCH_TIMEOUT": str(timeout),
            "REQUESTS_CA_BUNDLE": str(hosts.bundle),
            "SSL_CERT_FILE": str(hosts.bundle),
        }
        stand.environ.pop("SSL_CERT_DIR", None)
        with hosts.serving():
            if trial.contender.takes_celerys:
                fill(stand.broker, hosts.urls, count)
            else:
                stand.send_with_client(TASK, *hosts.urls, count=count)
            with stand.worker() as worker:
                yield stand, worker, hosts


def fill(broker: str, urls: Sequence[str], count: int) -> None:
    """Put ``count`` of Celery's messages on Redis, for each of the ``urls`` in turn."""
    with open_feed(broker) as feed:
        templates = [feed.template(TASK, [url]) for url in urls]
        feed.send([templates[number % len(urls)].copies([number])[0] for number in range(count)])
