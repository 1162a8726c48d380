"""What the supervisor answers over HTTP: the page, health, metrics, its overview, and what its workers answer.

A worker that is blocked cannot answer. So none is asked that has not reported lately, and the answer says so at once.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import logging
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

from greenworker.supervisor.child import Child
from greenworker.supervisor.web.access import Access
from greenworker.supervisor.web.exposition import Exposition
from greenworker.supervisor.web.overview import Overview, blocked_for, name_of
from greenworker.supervisor.web.server import BadRequestError, Request, Response

logger = logging.getLogger(__name__)

PAGE = Path(__file__).with_name("dashboard.html")
ANSWER_TIMEOUT = 1.0  # seconds for what a worker knows itself
BROKER_TIMEOUT = 10.0  # seconds for what it has to ask the broker, or all other nodes
BACKLOG_INTERVAL = 5.0  # seconds between two looks at the queues, while anybody wants to know
BACKLOG_PAUSE = 30  # times as long as a look took, for a worker may have hundreds of queues
INTEREST = 120.0  # seconds for which somebody counts as interested
MOST_RUNNING = 1_000
MOST_LETTERS = 500
SAFE = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
NOTHING_ALLOWED = "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

Answer = Callable[[Request, bool], Awaitable[Any]]


class Site:
    """``answer`` is for HttpServer, in whose thread all runs. ``renew`` has all workers replaced."""

    def __init__(self, overview: Overview, access: Access, renew: Callable[[], None]) -> None:
        self._overview = overview
        self._access = access
        self._renew = renew
        self._exposition = Exposition(overview)
        self._looking: asyncio.Task[None] | None = None
        self._wanted_at = 0.0  # monotonic; when somebody last wanted to know what waits in the queues
        page = PAGE.read_bytes()
        headers = {**SAFE, "Content-Security-Policy": policy(page)}
        self._page = Response(page, "text/html; charset=utf-8", headers=headers)
        self._reads: Mapping[str, Answer] = {
            "/status": self._status,
            "/history": self._history,
            "/running": self._running,
            "/stack": self._stack,
            "/dead": self._dead,
        }
        self._changes: Mapping[str, Answer] = {
            "/pause": self._pause,
            "/resume": self._resume,
            "/revoke": self._revoke,
            "/dead/retry": self._retry,
            "/dead/drop": self._drop,
            "/renew": self._renew_all,
        }

    async def answer(self, request: Request) -> Response:
        """The answer to a request. Raises BadRequestError if it is refused."""
        trusted = self._access.check(request)
        plain = {"/": self._show_page, "/livez": self._livez, "/readyz": self._readyz, "/metrics": self._metrics}
        is_read = request.method in ("GET", "HEAD")
        if is_read and request.path in plain:
            return plain[request.path](request)
        answers = self._reads if is_read else self._changes
        if request.path not in answers or (not is_read and request.method != "POST"):
            known = {*plain, *self._reads} if is_read else self._changes
            raise BadRequestError(HTTPStatus.NOT_FOUND, f"expected one of {', '.join(known)}, got {request.path:.100}")
        if not is_read:
            logger.info("HTTP: %s by %s: %r", request.path, request.client, request.body[:500])
        return _json(await answers[request.path](request, trusted))

    # --- for machines -----------------------------------------------------------------------------------------------

    def _show_page(self, request: Request) -> Response:
        return self._page

    def _livez(self, request: Request) -> Response:
        return _health(self._overview.why_dead())

    def _readyz(self, request: Request) -> Response:
        return _health(self._overview.why_not_ready())

    def _metrics(self, request: Request) -> Response:
        self._want_backlog()
        text, content_type = self._exposition.text(request.headers.get("accept", ""))
        return Response(text, content_type, headers=SAFE)

    # --- for the page -----------------------------------------------------------------------------------------------

    async def _status(self, request: Request, trusted: bool) -> Any:
        self._want_backlog()
        return self._overview.status(trusted)

    async def _history(self, request: Request, trusted: bool) -> Any:
        return self._overview.history()

    async def _running(self, request: Request, trusted: bool) -> Any:
        limit = _number(request.query.get("limit", "100"), MOST_RUNNING)
        task, process = request.query.get("task"), request.query.get("process")
        workers = [each for each in self._overview.workers if process in (None, str(each.number))]
        answers = await self._ask_each(workers, "running", limit=limit, task=task, detailed=trusted)
        answered = [child for child, _ in answers]
        silent = [child for child in workers if child not in answered]
        running = [{**each, "process": name_of(child)} for child, answer in answers for each in answer["running"]]
        running += [  # of those, what is known
            {key: value for key, value in child.blocked.items() if key != "stack"} | {"process": name_of(child)}
            for child in silent
            if child.blocked and child.blocked["id"] and task in (None, child.blocked["name"])
        ]
        running.sort(key=lambda each: -each["age"])
        return {
            "total": sum(answer["total"] for _, answer in answers) + sum(_last_known(child, task) for child in silent),
            "running": running[:limit],
            "silent": self._silent(workers, answered),
        }

    async def _stack(self, request: Request, trusted: bool) -> Any:
        self._only_trusted(trusted)
        task_id = request.query.get("id", "")
        for child in self._overview.workers:
            if child.blocked and child.blocked["id"] == task_id and blocked_for(child):
                return {**child.blocked, "process": name_of(child)}
        answers = await self._ask_each(self._overview.workers, "stack", id=task_id)
        found = next(({**answer, "process": name_of(child)} for child, answer in answers if answer), None)
        if found is None:
            silent = self._silent(self._overview.workers, [child for child, _ in answers])
            unknown = f", or is in a worker that does not answer: {'; '.join(silent)}" if silent else ""
            raise BadRequestError(HTTPStatus.NOT_FOUND, f"no such task runs here: it has ended{unknown}")
        return found

    async def _dead(self, request: Request, trusted: bool) -> Any:
        self._only_trusted(trusted)
        queue, limit = request.query.get("queue", ""), _number(request.query.get("limit", "50"), MOST_LETTERS)
        answer = await self._ask_one("dead", queue=self._known_queue(queue), limit=limit)
        counted = self._overview.backlog.get("dead", {}).get(queue, 0)  # RabbitMQ does not count those being read
        return {"total": max(counted, len(answer["letters"])), **answer}

    # --- changes ----------------------------------------------------------------------------------------------------

    async def _pause(self, request: Request, trusted: bool) -> Any:
        return await self._broadcast("pause", queue=_field(request, "queue", str))

    async def _resume(self, request: Request, trusted: bool) -> Any:
        return await self._broadcast("resume", queue=_field(request, "queue", str))

    async def _revoke(self, request: Request, trusted: bool) -> Any:
        terminate = _field(request, "terminate", bool, False)
        return await self._broadcast("revoke", task_id=_ids(request), terminate=terminate)

    async def _retry(self, request: Request, trusted: bool) -> Any:
        answer = await self._ask_one("dead_retry", queue=self._queue_in(request), ids=_ids(request))
        return _counted(answer["count"], "sent again")

    async def _drop(self, request: Request, trusted: bool) -> Any:
        answer = await self._ask_one("dead_drop", queue=self._queue_in(request), ids=_ids(request))
        return _counted(answer["count"], "deleted")

    async def _renew_all(self, request: Request, trusted: bool) -> Any:
        self._renew()
        return {"ok": "the workers are replaced, one after the other"}

    async def _broadcast(self, command: str, **arguments: Any) -> Any:
        """Have all nodes do something, on other hosts, too."""
        answers = await self._ask_one("broadcast", command=command, arguments=arguments)
        done = [answer["ok"] for answer in answers.values() if "ok" in (answer or {})]
        if done:
            return {"ok": f"{done[0]} ({len(done)} {'node' if len(done) == 1 else 'nodes'})"}
        errors = "; ".join(f"{node}: {answer}" for node, answer in answers.items())
        raise BadRequestError(HTTPStatus.CONFLICT, errors or "no node has answered; the order waits on the broker")

    # --- asking workers ---------------------------------------------------------------------------------------------

    async def _ask_each(self, workers: Sequence[Child], question: str, **arguments: Any) -> list[tuple[Child, Any]]:
        """The answers of those that can answer now."""

        async def ask(child: Child) -> tuple[Child, Any] | None:
            try:
                return child, await _ask(child, ANSWER_TIMEOUT, question, arguments)
            except BadRequestError:  # whoever has asked is told that it is silent
                return None

        able = [child for child in self._overview.responsive() if child in workers]
        return [answer for answer in await asyncio.gather(*map(ask, able)) if answer is not None]

    async def _ask_one(self, question: str, **arguments: Any) -> Any:
        """The answer of any of them: it is about what they share."""
        able = self._overview.responsive()
        if not able:
            silent = "; ".join(self._silent(self._overview.workers, ()))
            raise BadRequestError(HTTPStatus.SERVICE_UNAVAILABLE, f"no worker can answer now: {silent or 'none runs'}")
        return await _ask(able[0], BROKER_TIMEOUT, question, arguments)

    def _silent(self, workers: Sequence[Child], answered: Sequence[Child]) -> list[str]:
        return [
            f"{name_of(child)} has not answered"
            + (f", nothing has run in it for {blocked:.0f} s" if (blocked := blocked_for(child)) else "")
            for child in workers
            if child not in answered
        ]

    def _want_backlog(self) -> None:
        self._wanted_at = time.monotonic()
        if self._looking is None or self._looking.done():
            self._looking = asyncio.create_task(self._look_at_backlog())

    async def _look_at_backlog(self) -> None:
        """Have one worker look what waits in the queues, as long as somebody wants to know."""
        overview = self._overview
        while (began := time.monotonic()) - self._wanted_at < INTEREST:
            pause = BACKLOG_INTERVAL
            try:
                overview.backlog, overview.backlog_fault = await self._ask_one("backlog"), ""
                pause = max(pause, BACKLOG_PAUSE * (time.monotonic() - began))
            except BadRequestError as exc:
                if not overview.backlog_fault:
                    logger.info("What waits in the queues is not known: %s", exc)
                overview.backlog, overview.backlog_fault = {}, str(exc)
            await asyncio.sleep(pause)
        overview.backlog, overview.backlog_fault = {}, ""  # it would be old when somebody asks again

    # --- arguments --------------------------------------------------------------------------------------------------

    def _only_trusted(self, trusted: bool) -> None:
        if not trusted:
            raise BadRequestError(HTTPStatus.UNAUTHORIZED, "texts of tasks are shown to whoever has the [http] token")

    def _queue_in(self, request: Request) -> str:
        return self._known_queue(_field(request, "queue", str))

    def _known_queue(self, queue: str) -> str:
        known = [each["name"] for each in self._overview.queues()]
        if queue not in known:
            raise BadRequestError(
                HTTPStatus.NOT_FOUND, f"expected a queue of these workers ({', '.join(known[:20])}), got {queue:.100}"
            )
        return queue


def _last_known(child: Child, task: str | None) -> int:
    """How many tasks of this name, or of any, ran in a worker when it reported last."""
    return child.report.running if task is None else int(child.measured.get("running", {}).get(task, 0))


async def _ask(child: Child, timeout: float, question: str, arguments: Mapping[str, Any]) -> Any:
    """A worker's answer. Raises BadRequestError."""
    try:
        async with asyncio.timeout(timeout):
            answer = await asyncio.wrap_future(child.ask(question, **arguments))
    except TimeoutError:
        late = f"{name_of(child)} has not answered within {timeout:g} s, and may still do what it was asked for"
        raise BadRequestError(HTTPStatus.GATEWAY_TIMEOUT, late) from None
    except OSError as exc:
        raise BadRequestError(HTTPStatus.SERVICE_UNAVAILABLE, f"{name_of(child)}: {exc}") from None
    if isinstance(answer, dict) and "error" in answer:
        raise BadRequestError(HTTPStatus.CONFLICT, str(answer["error"]))
    return answer


def policy(page: bytes) -> str:
    """What a browser may do with the page: run the scripts and use the styles that are in it, and ask us alone."""
    allowed = [NOTHING_ALLOWED, "connect-src 'self'", "img-src data:"]
    for tag in "script", "style":
        contents = re.findall(rb"<%b\b[^>]*>(.*?)</%b>" % (tag.encode(), tag.encode()), page, re.DOTALL | re.IGNORECASE)
        hashes = [f"'sha256-{base64.b64encode(hashlib.sha256(each).digest()).decode()}'" for each in contents]
        allowed.append(f"{tag}-src {' '.join(hashes) or chr(39) + 'none' + chr(39)}")
    return "; ".join(allowed)


def _json(value: Any) -> Response:
    return Response(json.dumps(value).encode(), "application/json", headers=SAFE)


def _health(fault: str) -> Response:
    status = HTTPStatus.SERVICE_UNAVAILABLE if fault else HTTPStatus.OK
    return Response(f"{fault or 'ok'}\n".encode(), status=status, headers=SAFE)


def _counted(count: int, what: str) -> Any:
    return {"ok": f"{count} {'letter' if count == 1 else 'letters'} {what}"}


def _number(text: str, most: int) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"limit: expected a whole number up to {most}, got {text:.50}")
    return min(int(text), most)


def _field(request: Request, name: str, kind: type, default: Any = None) -> Any:
    """A field of the JSON object that was sent."""
    try:
        fields = json.loads(request.body)
    except (ValueError, RecursionError) as exc:
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"expected JSON, got what cannot be read: {exc}") from None
    value = fields.get(name, default) if isinstance(fields, dict) else None
    if not isinstance(value, kind):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"expected an object with {name}, of the type {kind.__name__}")
    return value


def _ids(request: Request) -> list[str]:
    ids: list[Any] = _field(request, "ids", list)
    if not ids or len(ids) > MOST_LETTERS or not all(isinstance(each, str) for each in ids):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"ids: expected a list of 1 to {MOST_LETTERS} texts")
    return ids
