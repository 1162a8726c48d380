"""Asks one worker, again and again, about the queues and about the other nodes.

Rule: every node answers every supervisor that asks, so the nodes are asked often only for an open dashboard, rarely for
Prometheus unless it declines that, and otherwise only once, when they join, for their queues. The queues are always
measured, for the history.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any, NoReturn

from greenworker.supervisor.web.overview import Overview
from greenworker.supervisor.web.server import BadRequestError

logger = logging.getLogger(__name__)

TICK = 0.5  # seconds between checks whether a poll is due
# For each kind of client: the seconds that it counts as present after a request, and the least seconds between two
# polls of the queues, and of the nodes. On Redis, these take about 4 ms and 70 ms of the worker's CPU time.
CLIENTS = {
    "dashboard": (15.0, 5.0, 10.0),
    "status": (120.0, 5.0, 60.0),
    "metrics": (120.0, 15.0, 60.0),
    "own metrics": (120.0, 15.0, math.inf),
}
IDLE_INTERVAL = 60.0  # seconds between polls of the queues without a client
# Seconds added to the interval for each queue, waiting message (the embedded broker counts rows) and node. A poll then
# takes about 1 % of a worker's time. Timing the poll would not do: it mostly waits, longest in a busy worker.
PER_QUEUE, PER_MESSAGE, PER_NODE = 0.05, 5e-6, 0.25


class Poller:
    """Keeps ``overview.backlog`` and ``overview.fleet`` up to date. ``ask`` sends a query to any responsive worker."""

    def __init__(self, overview: Overview, ask: Callable[..., Awaitable[Any]]) -> None:
        self._overview = overview
        self._ask = ask
        self._seen_at = dict.fromkeys(CLIENTS, -math.inf)  # monotonic, like the next two
        self._queues_at = self._nodes_at = -math.inf

    def note(self, client: str) -> None:
        """Record a request from one of CLIENTS."""
        self._seen_at[client] = time.monotonic()

    def refresh(self) -> None:
        """Make the next poll due now, because a command has changed what it reports."""
        self._queues_at = self._nodes_at = -math.inf

    async def run(self) -> NoReturn:
        """Poll whatever is due, until cancelled."""
        while True:
            await asyncio.sleep(TICK)
            try:
                await self._poll()
            except Exception:  # our bug, or an answer from another version; the next poll may work
                logger.exception("Failed to poll the queues and nodes")

    async def _poll(self) -> None:
        overview, now = self._overview, time.monotonic()
        for child in overview.workers:
            overview.fleet.roster.note_changes(child.metrics.get("node_changes", {}))
        if not overview.backlog and not any(child.report.ready for child in overview.workers):
            return  # the workers are starting
        present = [row for client, row in CLIENTS.items() if now - self._seen_at[client] < row[0]]
        depths = overview.backlog.get("depths", {})
        pause = min(PER_QUEUE * len(depths) + PER_MESSAGE * sum(depths.values()), IDLE_INTERVAL)
        queue_interval = pause + min((row[1] for row in present), default=IDLE_INTERVAL)
        node_interval = pause + min((row[2] for row in present), default=math.inf)
        if math.isinf(node_interval):
            overview.fleet.forget()  # it would be stale by the next request
        elif now - self._nodes_at >= node_interval + PER_NODE * len(overview.fleet.nodes):
            self._nodes_at = now
            if await self._poll_nodes():
                return
        if now - self._queues_at >= queue_interval:
            await self._poll_queues()

    async def _poll_nodes(self) -> bool:
        """Poll the nodes and, with them, the queues. Return whether that has worked."""
        try:
            answer = await self._survey("fleet")
        except BadRequestError as exc:
            self._overview.fleet.forget(str(exc))
            return False
        self._overview.fleet.update(answer)
        self._store(answer["backlog"])
        return True

    async def _poll_queues(self) -> None:
        try:
            backlog = await self._survey("backlog")
        except BadRequestError as exc:
            if not self._overview.backlog_error:
                logger.info("Queue depths are unavailable: %s", exc)
            self._store({}, str(exc))
        else:
            self._store(backlog)

    async def _survey(self, query: str) -> Any:
        """Ask about all queues, including those that the worker is too new to have seen in use."""
        queues = list(self._overview.fleet.roster.queues)
        if queues:
            await self._ask("include_queues", names=queues)
        try:
            return await self._ask(query)
        except BadRequestError as exc:
            is_worker_well = len(self._overview.responsive()) == len(self._overview.workers)
            if exc.status is HTTPStatus.GATEWAY_TIMEOUT and is_worker_well:  # the text would blame the worker
                raise BadRequestError(exc.status, "the broker, or a node behind it, is slow to answer") from None
            raise

    def _store(self, backlog: Any, error: str = "") -> None:
        self._queues_at = time.monotonic()
        filled = [name for key in ("depths", "dead") for name, count in backlog.get(key, {}).items() if count]
        self._overview.fleet.roster.note_consumers(backlog.get("consumers", {}), filled)
        self._overview.set_backlog(backlog, error)
