"""Many streamed answers at once, as from a language model: what a chunk costs, and how late the task gets it."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from benchmarks.memory import MEGABYTE
from benchmarks.mixed import PSS
from benchmarks.processors import on_at_most
from benchmarks.servers import BACKLOG, HOST, in_thread
from benchmarks.session import Session, cpu_seconds
from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial
from benchmarks.waiting import percentiles

STREAMS = 500
CHUNK_INTERVAL = 0.5  # seconds; slow enough for two workers to keep up on one core
SETTLE_SECONDS = 1.0
MEASURED_SECONDS = 4.0
HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"

CHUNK_CPU = "CPU µs a chunk"


class EndlessStream(asyncio.Protocol):
    """Answers with a chunk every CHUNK_INTERVAL, which holds the time when it was sent."""

    def __init__(self, all_open: threading.Event) -> None:
        self._all_open = all_open

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        transport.write(HEAD)
        self._send_at(transport, time.monotonic() + random.uniform(0, CHUNK_INTERVAL))

    def _send_at(self, transport: asyncio.WriteTransport, due: float) -> None:
        asyncio.get_running_loop().call_at(due, self._send, transport, due)

    def _send(self, transport: asyncio.WriteTransport, due: float) -> None:
        if transport.is_closing():
            return
        if self._all_open.is_set():  # earlier chunks would slow down the start of the other tasks
            line = b"%f\n" % time.monotonic()
            transport.write(b"%x\r\n%s\r\n" % (len(line), line))
        self._send_at(transport, due + CHUNK_INTERVAL)


def read(trial: Trial, *, task: str) -> Figures:
    """Return one contender's figures, while all of its streams are open."""
    return read_together([trial], task)[0]


def read_together(trials: Sequence[Trial], task: str) -> list[Figures]:
    """Return the figures of contenders that run at the same time on one core."""
    all_open = threading.Event()
    with ExitStack() as stack:
        running = [stack.enter_context(_streaming(trial, task, all_open)) for trial in trials]
        all_open.set()
        time.sleep(SETTLE_SECONDS)
        before = [(cpu_seconds(worker.pids()), stand.tally.noted_in_each) for stand, worker in running]
        time.sleep(MEASURED_SECONDS)
        figures = []
        for (stand, worker), (cpu_before, noted) in zip(running, before, strict=True):
            cpu = cpu_seconds(worker.pids()) - cpu_before
            delays = stand.tally.noted_since(noted)
            megabytes = worker.pss_bytes() / MEGABYTE
            figures.append({CHUNK_CPU: cpu / len(delays) * 1e6, PSS: megabytes, **percentiles(delays)})
        return figures


@contextmanager
def _streaming(trial: Trial, task: str, all_open: threading.Event) -> Iterator[tuple[Stand, Session]]:
    with (
        trial.stand("redis", slots=STREAMS) as stand,
        in_thread(lambda loop: loop.create_server(lambda: EndlessStream(all_open), HOST, 0, backlog=BACKLOG)) as port,
    ):
        stand.processors = on_at_most(1)
        stand.send(task, f"http://{HOST}:{port}/", count=STREAMS)
        with stand.worker() as worker:
            worker.expect("all streams to be open", lambda: stand.tally.begun == STREAMS)
            yield stand, worker
