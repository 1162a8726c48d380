"""A backlog of calls to a language model, on a worker that has just started."""

from __future__ import annotations

import asyncio
import json
import random
import re
import time
from contextlib import closing

from celery import Celery

from benchmarks.memory import MEGABYTE
from benchmarks.processors import on_at_most
from benchmarks.servers import BACKLOG, HOST, in_thread
from benchmarks.trial import Figures, Trial

CORES = 2  # as the performance page says, however many the machine has
TIMEOUT = 600.0
SAMPLE_INTERVAL = 0.5
ANSWER = json.dumps({"choices": [{"index": 0, "message": {"role": "assistant", "content": "Yes."}}]}).encode()
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(ANSWER), ANSWER)

SECONDS = "seconds until all are done"
FIRST_MINUTE = "done after a minute"
PEAK = "peak MB"
UNITS = (SECONDS, FIRST_MINUTE, PEAK)


class Model(asyncio.Protocol):
    """Answers each request after the seconds that its prompt names, and notes when."""

    def __init__(self, answered_at: list[float]) -> None:
        self._answered_at = answered_at
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received += data
        prompt = re.search(rb"Think for ([\d.]+) s", self._received)
        if prompt is not None:
            self._received = b""
            asyncio.get_running_loop().call_later(float(prompt[1]), self._answer)

    def _answer(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(RESPONSE)
            self._answered_at.append(time.monotonic())


def backlog(trial: Trial, *, count: int, slots: int, seconds: tuple[float, float]) -> Figures:
    """Start a worker into ``count`` queued calls, which take between so many ``seconds``. Time it from its command."""
    answered_at: list[float] = []
    durations = random.Random(0)
    with (
        trial.stand("redis", slots=slots) as stand,
        closing(Celery(broker=stand.broker)) as client,
        in_thread(lambda loop: loop.create_server(lambda: Model(answered_at), HOST, 0, backlog=BACKLOG)) as port,
    ):
        stand.processors = on_at_most(CORES)
        stand.environ["BENCH_SERVER"] = f"{HOST}:{port}"
        stand.environ["LANGSMITH_TRACING"] = stand.environ["LANGCHAIN_TRACING_V2"] = "false"
        for _ in range(count):
            client.send_task("ask", [f"Think for {durations.uniform(*seconds):.2f} s"])
        with stand.worker() as worker:
            peak_bytes = 0
            while not worker.wait(lambda: len(answered_at) >= count, SAMPLE_INTERVAL):
                if time.monotonic() > worker.started_at + TIMEOUT:
                    raise RuntimeError(f"expected {count} answers within {TIMEOUT:g} s, got {len(answered_at)}")
                peak_bytes = max(peak_bytes, worker.pss_bytes())
    ends = [each - worker.started_at for each in answered_at]
    return {SECONDS: max(ends), FIRST_MINUTE: sum(each <= 60 for each in ends), PEAK: peak_bytes / MEGABYTE}
