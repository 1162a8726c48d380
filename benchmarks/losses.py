"""The cases in which greenworker does worse, as the performance page names them. Each has a cell of the same name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks import cores, fleet, hazards, live, order, streams
from benchmarks.cells import (
    ALWAYS_SHARED,
    AUTOMATIC,
    BEST_FIXED,
    CELERY_NO_FLAGS,
    CHILDREN_4,
    DJANGO,
    EIGHT_CHILDREN,
    OURS,
    PREFORK,
    PREFORK_4,
    PREFORK_32,
    SAME_SLOTS,
    SMALL_WORKER,
    STREAMING,
    STREAMING_GEVENT,
    STREAMING_THREADS,
    TUNED,
)
from benchmarks.mixed import PSS
from benchmarks.overload import SUCCEEDED
from benchmarks.rates import CPU, TASKS


@dataclass(frozen=True, slots=True)
class Loss:
    """``ours`` and ``others`` have the contenders whose figure ``unit`` is shown, and the words that follow it."""

    text: str
    unit: str
    ours: Mapping[str, str]
    others: Mapping[str, str]


_AUTOMATIC = {AUTOMATIC: "with `--thread-safe -c auto`"}
_KEEPING = {DJANGO: "with `--isolation green -c auto`", SAME_SLOTS: "at `-c 32`", ALWAYS_SHARED: "with `always`"}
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
    "child-noop": Loss("An empty task in a child process", CPU, {CHILDREN_4: "at `-c 4`"}, {PREFORK_4: "at `-c 4`"}),
    "invoice": Loss("Short tasks that compete for a row", SUCCEEDED, _AUTOMATIC, {CELERY_NO_FLAGS: ""}),
    "report": Loss("Short tasks that compute", SUCCEEDED, _AUTOMATIC, {CELERY_NO_FLAGS: ""}),
    "django-raw-wait": Loss(
        "Raw SQL and then a wait of 1 s. Each task "
        "[keeps its connection](../how-to/connections.md#tasks-that-keep-their-connections), unless "
        "`share_database_connections` is `always`",
        TASKS,
        _KEEPING,
        {PREFORK(32): "at `-c 32`"},
    ),
    "django-receiver": Loss(
        "Likewise, webhooks with a `connection_created` receiver that runs SQL",
        TASKS,
        _KEEPING,
        {PREFORK(32): "at `-c 32`"},
    ),
    "partner": Loss(
        "A short backlog for a service that takes 20 calls at once",
        SUCCEEDED,
        {**_AUTOMATIC, TUNED[0]: "at `-c 20`"},
        {CELERY_NO_FLAGS: "", BEST_FIXED: "at `-c 20`"},
    ),
    "notify-workers": Loss(
        "Three workers, which each find that service's limit for themselves",
        hazards.LOST,
        _AUTOMATIC,
        {CELERY_NO_FLAGS: ""},
    ),
    "live-blip-early": Loss(
        "Ten calls of 3 s a second, with an outage of 3 s while the concurrency is still rising",
        live.P95,
        _AUTOMATIC,
        {CELERY_NO_FLAGS: "", "celery (-P gevent -c 500)": "on gevent"},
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
    "order-redis": Loss(
        "The order of starts in two processes",
        order.P95,
        {"greenworker (green, 2 processes)": "with `--thread-safe -c auto --processes 2`"},
        {PREFORK_32: "at `-c 32`"},
    ),
    "fleet": Loss("The load on Redis", fleet.IDLE, {OURS: ""}, {"celery": "on gevent, without heartbeats"}),
}
