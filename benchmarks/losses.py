"""The cases in which greenworker does worse, as the performance page names them. Each has a cell of that name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks import cores, fleet, streams
from benchmarks.cells import (
    CHILDREN_4,
    EIGHT_CHILDREN,
    OURS,
    PREFORK,
    PREFORK_4,
    SAME_SLOTS,
    SMALL_WORKER,
    STREAMING,
    STREAMING_GEVENT,
    STREAMING_THREADS,
)
from benchmarks.mixed import PSS
from benchmarks.rates import CPU, TASKS


@dataclass(frozen=True, slots=True)
class Loss:
    """``ours`` and ``others`` have the contenders whose figure ``unit`` is shown, and the words that follow it."""

    text: str
    unit: str
    ours: Mapping[str, str]
    others: Mapping[str, str]


LOSSES = {
    "django-memory": Loss(
        "A small worker, with one child", PSS, {SMALL_WORKER: "at `-c 1`"}, {PREFORK(1): "at `-c 1`"}
    ),
    "cores-small": Loss(
        "Eight worker processes, each with a child",
        cores.AFTER_TASKS,
        {EIGHT_CHILDREN: "with `--processes 8 -c 8`"},
        {"celery (-c 8)": "at `-c 8`"},
    ),
    "child-noop": Loss(
        "An empty task in a child process, where the two are about level",
        CPU,
        {CHILDREN_4: "at `-c 4`"},
        {PREFORK_4: "at `-c 4`"},
    ),
    "workflows-4": Loss(
        "A workflow of 100 SQLAlchemy queries in threads. greenworker guards each connection that a task takes",
        CPU,
        {"greenworker (workflows, 4)": "with `-P gevent -c 4`"},
        {"celery (workflows, 4)": "with the same"},
    ),
    "django-raw-wait": Loss(
        "Raw SQL and then a wait of 1 s. Green threads gain nothing, because each task "
        "[keeps its connection](../how-to/connections.md#tasks-that-keep-their-connections)",
        TASKS,
        {SAME_SLOTS: "with `--isolation green -c 32` and shared connections"},
        {PREFORK(32): "at `-c 32`"},
    ),
    "streams-requests": Loss(
        f"{streams.STREAMS} streamed answers, read with requests",
        streams.CHUNK_CPU,
        {STREAMING: ""},
        {STREAMING_GEVENT: "on gevent", STREAMING_THREADS: "on threads"},
    ),
    "streams-async": Loss(
        "The same with `async def`, where each chunk passes through two event loops",
        streams.CHUNK_CPU,
        {STREAMING: ""},
        {"arq": "in arq", "taskiq": "in Taskiq"},
    ),
    "fleet": Loss("The load on Redis", fleet.IDLE, {OURS: ""}, {"celery": "on gevent, without heartbeats"}),
}
