"""A worker without a disk, started into a backlog again and again while its project is edited.

Rule: only the broker and the project outlive a start. Each worker has stopped before the next one's tasks are sent.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from celery import Celery

from benchmarks.processors import on_at_most
from benchmarks.servers import BACKLOG, HOST
from benchmarks.session import Session
from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial

PACKAGE = "partners"
SOURCE = Path(__file__).parent / "apps" / PACKAGE
MODULES = tuple(f"partner{number}" for number in range(8))
TASK_NAMES = tuple(f"{PACKAGE}.{module}.deliver" for module in MODULES)
CORES = 2  # the worker has a child for each, so a larger machine would catch up without any green task
QUEUED = 40
CALL_SECONDS = 2.0  # the rest are seconds too
SEND_INTERVAL = 0.25
WAIT_LIMIT = 1.0  # a worker has caught up when no task has been waiting for longer
MIN_SECONDS = 30.0  # of each start, so that the children of an examination in the background count
START_TIMEOUT = 300.0
STOP_TIMEOUT = 60.0
REPLY_TIMEOUT = 2.0
SAMPLE_INTERVAL = 0.5

CATCH_UP = "seconds to catch up"
LATER_WAIT = "longest wait afterwards in s"
CHILDREN = "most children"
WRONG = "wrong runs"
GREEN = "green names at the end"
UNITS = (CATCH_UP, LATER_WAIT, CHILDREN, WRONG, GREEN)


@dataclass(frozen=True, slots=True)
class Edit:
    """A change to one module of the project."""

    module: str
    old: str
    new: str

    def apply(self, package: Path) -> None:
        """Raise ValueError if the module lacks the old text, for the start would then measure unchanged code."""
        path = package / f"{self.module}.py"
        source = path.read_text()
        if self.old not in source:
            raise ValueError(f"expected {self.old!r} in {path}: adapt the edit to {SOURCE}")
        path.write_text(source.replace(self.old, self.new))


@dataclass(frozen=True, slots=True)
class Start:
    """One start of the worker, and the edit before it."""

    title: str
    edit: Edit | None = None

    def figure(self, unit: str) -> str:
        """Return the name of one of this start's figures."""
        return f"{self.title}: {unit}"


FIRST = Start("first start")
SAME_CODE = Start("same code")
UNRELATED_EDIT = Start("unrelated edit", Edit("prices", "price * 1.19", "round(price * 1.19, 2)"))
TASK_EDIT = Start("one task edited", Edit(MODULES[0], "(order, customer)", "(order, customer.strip())"))
UNSAFE_EDIT = Start(
    "unsafe edit",
    Edit(
        MODULES[1],
        "Api.prepare(order)\n    Api.confirm(order, customer)",
        "Api.key = customer\n    Api.prepare(order)\n    Api.confirm(order, Api.key)",
    ),
)
STARTS = (FIRST, SAME_CODE, UNRELATED_EDIT, TASK_EDIT, UNSAFE_EDIT)


@dataclass(slots=True)
class Order:
    """One task. The server's threads write the last two fields."""

    customer: str
    sent_at: float
    started_at: float | None = None
    keys: list[str] = field(default_factory=list)  # of each run

    @property
    def is_right(self) -> bool:
        """Whether it has run exactly once, and with its own customer's key."""
        return self.keys == [self.customer]


def five_starts(trial: Trial) -> Figures:
    """Take one project through all of STARTS, on one broker."""
    figures: Figures = {}
    with trial.stand("redis") as stand, closing(Celery(broker=stand.broker)) as client:
        stand.workplace = stand.folder / "project"
        stand.processors = on_at_most(CORES)
        stand.environ["PYTHONPATH"] = str(stand.workplace)
        stand.environ["BENCH_MODULES"] = " ".join(f"{PACKAGE}.{module}" for module in MODULES)
        package = copy_project(stand.workplace)
        for start in STARTS:
            if start.edit is not None:
                start.edit.apply(package)
            for unit, value in _measure_start(stand, client).items():
                figures[start.figure(unit)] = value
    return figures


def copy_project(folder: Path) -> Path:
    """Write the project into ``folder``, with a module for each task name. Return the folder of its package."""
    package = folder / PACKAGE
    shutil.copytree(SOURCE, package, ignore=shutil.ignore_patterns("__pycache__", "partner.py"))
    for module in MODULES:
        shutil.copy(SOURCE / "partner.py", package / f"{module}.py")
    return package


def caught_up_at(orders: Sequence[Order]) -> float | None:
    """Return when a task first started and left none behind that had waited for more than WAIT_LIMIT, or None.

    ``orders`` are in the order of their sending.
    """
    moments = sorted(order.started_at for order in orders if order.started_at is not None)
    oldest = 0  # of the orders that are waiting at that moment
    for moment in moments:
        while oldest < len(orders) and _has_started(orders[oldest], moment):
            oldest += 1
        if oldest == len(orders):
            return moment
        if oldest >= QUEUED and moment - orders[oldest].sent_at <= WAIT_LIMIT:
            return moment
    return None


def _has_started(order: Order, moment: float) -> bool:
    return order.started_at is not None and order.started_at <= moment


def summarize(orders: Sequence[Order], started_at: float) -> Figures:
    """Return the figures that the orders show, for a worker whose command began at ``started_at``."""
    moment = caught_up_at(orders)
    if moment is None:
        raise RuntimeError(f"expected the worker to catch up within {START_TIMEOUT:g} s")
    later_waits = []
    for order in orders:
        if order.started_at is not None and order.started_at > moment:
            later_waits.append(order.started_at - order.sent_at)
    return {
        CATCH_UP: moment - started_at,
        LATER_WAIT: max(later_waits, default=0.0),
        WRONG: sum(not order.is_right for order in orders),
    }


def _measure_start(stand: Stand, client: Celery) -> Figures:
    orders: list[Order] = []
    with api_server(orders) as address, tempfile.TemporaryDirectory() as state_directory:
        stand.environ["BENCH_SERVER"] = address
        stand.environ["STATE_DIRECTORY"] = state_directory
        for _ in range(QUEUED):
            _send(client, orders)
        with stand.worker() as worker:
            with _traffic(client, orders):
                seen = _watch(worker, client, orders)
            worker.wait(lambda: all(order.keys for order in orders), STOP_TIMEOUT)
            worker.stop(STOP_TIMEOUT)
    figures = summarize(orders, worker.started_at) | seen
    return {unit: figures[unit] for unit in UNITS}


def _watch(worker: Session, client: Celery, orders: Sequence[Order]) -> Figures:
    """Count children until the worker has caught up and each task name is green or barred, or for START_TIMEOUT."""
    worker.expect("a task to start", lambda: any(order.started_at for order in orders))
    most_children = 0
    places: Counter[str] = Counter()
    while (seconds := time.monotonic() - worker.started_at) < START_TIMEOUT:
        for reply in client.control.broadcast("isolation", reply=True, limit=1, timeout=REPLY_TIMEOUT):
            (isolation,) = reply.values()
            most_children = max(most_children, len(isolation["children"]))
            places = _count_places(isolation["verdicts"])
        has_decided = places["green"] + places["barred"] == len(TASK_NAMES)
        if seconds >= MIN_SECONDS and has_decided and caught_up_at(list(orders)) is not None:
            break
        worker.wait(lambda: False, SAMPLE_INTERVAL)  # unlike a sleep, this notices if the worker has ended
    return {CHILDREN: most_children, GREEN: places["green"]}


def _count_places(verdicts: Mapping[str, Any]) -> Counter[str]:
    return Counter(verdicts[name]["place"] for name in TASK_NAMES if name in verdicts)


def _send(client: Celery, orders: list[Order]) -> None:
    """Send the next task. The task names take turns, and no two tasks have the same customer."""
    number = len(orders)
    order = Order(f"customer{number}", time.monotonic())
    orders.append(order)
    client.send_task(TASK_NAMES[number % len(TASK_NAMES)], (number, order.customer))


@contextmanager
def _traffic(client: Celery, orders: list[Order]) -> Iterator[None]:
    """Send a task every SEND_INTERVAL, for the length of a ``with`` block."""
    has_ended = threading.Event()

    def send_steadily() -> None:
        due_at = time.monotonic() + SEND_INTERVAL
        while not has_ended.wait(due_at - time.monotonic()):
            _send(client, orders)
            due_at += SEND_INTERVAL

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send_steadily)
        try:
            yield
        finally:
            has_ended.set()
        sending.result()


@contextmanager
def api_server(orders: Sequence[Order]) -> Iterator[str]:
    """Yield ``host:port`` of the API that the tasks call, which notes each call in its order."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            _, action, number = self.path.split("/")
            order = orders[int(number)]
            if action == "prepare":
                order.started_at = order.started_at or time.monotonic()
                time.sleep(CALL_SECONDS)
            else:
                order.keys.append(self.headers["Authorization"])
            self.send_response_only(HTTPStatus.NO_CONTENT)
            self.end_headers()

    class Server(ThreadingHTTPServer):
        request_queue_size = BACKLOG

    with Server((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{HOST}:{server.server_port}"
        finally:
            server.shutdown()
