"""The HTTP server's setup and routes: dashboard, health checks, metrics, status, and requests forwarded to workers.

A blocked worker cannot answer. Workers that have not reported recently are therefore not asked, and the response says
so at once.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import logging
import math
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any

from greenworker.base import patterns
from greenworker.errors import SettingsError
from greenworker.protocol.attempts import latest_first
from greenworker.protocol.control_state import describe_unconsumed, lacks_queue, to_persisted
from greenworker.protocol.history import LONG_PERIOD, SHORT_PERIOD
from greenworker.protocol.results import STARTED
from greenworker.settings.credentials import resolve_secret
from greenworker.settings.model import HttpSettings
from greenworker.supervisor.child import Child
from greenworker.supervisor.supervisor import Supervisor
from greenworker.supervisor.web.access import Access
from greenworker.supervisor.web.dashboard import build_page
from greenworker.supervisor.web.fleet import reason_for, visible
from greenworker.supervisor.web.metrics import render_metrics
from greenworker.supervisor.web.overview import Overview, Totals, blocked_for, name_of
from greenworker.supervisor.web.poller import Poller
from greenworker.supervisor.web.replies import (
    describe_change,
    describe_replies,
    describe_revoke,
    describe_unconfirmed,
    sentences,
)
from greenworker.supervisor.web.server import BadRequestError, Certificate, HttpRequest, HttpResponse, HttpServer

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT = 1.0  # seconds for a request that a worker answers from memory
BROKER_TIMEOUT = 10.0  # seconds for a request that involves the broker or other nodes
PROGRESS_TIMEOUT = 2.0  # seconds for the result backend, after which tasks are listed without their progress
MIN_TOKEN_LENGTH = 16
MAX_RUNNING = 1_000
MAX_DEAD_LETTERS = 500
MAX_TASKS = 100  # from the nodes' history
MAX_SEARCH_SECONDS = 365 * 24 * 3600
SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
DENY_ALL = "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

RouteHandler = Callable[[HttpRequest, bool], Awaitable[Any]]


def open_server(http: HttpSettings, supervisor: Supervisor, environ: Mapping[str, str]) -> HttpServer:
    """Return a server for ``[http] listen`` that has not been started. Raise SettingsError if a setting is invalid."""
    assert http.listen is not None

    def find_token() -> str | None:
        given = supervisor.settings.http.token  # as of the last reload
        return None if given is None else resolve_secret("[http] token", given, environ)

    token = find_token()
    if token is not None and len(token) < MIN_TOKEN_LENGTH:
        raise SettingsError([f"[http] token: expected {MIN_TOKEN_LENGTH} characters or more, got {len(token)}"])
    certificate = None if http.tls_cert is None else Certificate(http.tls_cert, http.tls_key)
    if not http.listen.is_local and certificate is None:
        logger.warning("[http] token is sent unencrypted: set tls_cert, or terminate TLS in a proxy")
    totals = Totals()
    overview = Overview(supervisor, totals)

    def on_metrics(metrics: Mapping[str, Any]) -> None:
        totals.add(metrics)
        totals.record_point(sum(child.report.running for child in supervisor.workers), overview.backlog.get("depths"))

    supervisor.on_metrics = on_metrics
    routes = HttpRoutes(overview, Access(http.listen, find_token), supervisor.request_reload)
    return HttpServer(
        http.listen, routes.answer, None if certificate is None else certificate.context, routes.poller.run
    )


class HttpRoutes:
    """Request handlers, which run in the HTTP server's thread. ``request_reload`` replaces all workers."""

    def __init__(self, overview: Overview, access: Access, request_reload: Callable[[], None]) -> None:
        self._overview = overview
        self._access = access
        self._request_reload = request_reload
        self.poller = Poller(overview, self._ask_one)
        html = build_page()
        headers = {**SECURITY_HEADERS, "Content-Security-Policy": content_security_policy(html)}
        self._dashboard = HttpResponse(html, "text/html; charset=utf-8", headers=headers)
        self._reads: Mapping[str, RouteHandler] = {
            "/status": self._status,
            "/history": self._history,
            "/fleet": self._fleet,
            "/tasks": self._tasks,
            "/search": self._search,
            "/performance": self._performance,
            "/delayed": self._delayed,
            "/keys": self._keys,
            "/traceback": self._traceback,
            "/running": self._running,
            "/stack": self._stack,
            "/dead": self._dead,
            "/failed": self._failed,
            "/failed/tasks": self._failed_tasks,
        }
        self._writes: Mapping[str, RouteHandler] = {
            "/pause": self._pause_or_resume,
            "/resume": self._pause_or_resume,
            "/revoke": self._revoke,
            "/close_breaker": self._close_breaker,
            "/pause_task": self._pause_task,
            "/resume_task": self._resume_task,
            "/max_running": self._max_running,
            "/terminate_task": self._terminate_task,
            "/purge_task": self._purge_task,
            "/purge_key": self._purge_key,
            "/dead/retry": self._retry,
            "/dead/drop": self._drop,
            "/failed/retry": self._change_failed,
            "/failed/drop": self._change_failed,
            "/renew": self._reload,
        }

    async def answer(self, request: HttpRequest) -> HttpResponse:
        """Return the response to a request. Raise BadRequestError if it is refused."""
        trusted = self._access.check(request)
        plain = {"/": self._show_dashboard, "/livez": self._livez, "/readyz": self._readyz, "/metrics": self._metrics}
        is_read = request.method in ("GET", "HEAD")
        if is_read and request.path in plain:
            return plain[request.path](request)
        handlers = self._reads if is_read else self._writes
        if request.path not in handlers or (not is_read and request.method != "POST"):
            known = {*plain, *self._reads} if is_read else self._writes
            raise BadRequestError(HTTPStatus.NOT_FOUND, f"expected one of {', '.join(known)}, got {request.path:.100}")
        if is_read:
            return _json(await handlers[request.path](request, trusted))
        logger.info("HTTP: %s by %s: %r", request.path, request.client, request.body[:500])
        outcome = await handlers[request.path](request, trusted)
        self.poller.refresh()
        return _json(outcome)

    # --- dashboard, health checks and metrics ---------------------------------------------------------------------

    def _show_dashboard(self, request: HttpRequest) -> HttpResponse:
        return self._dashboard

    def _livez(self, request: HttpRequest) -> HttpResponse:
        return _health(self._overview.liveness_problem())

    def _readyz(self, request: HttpRequest) -> HttpResponse:
        return _health(self._overview.readiness_problem(request.query.get("worker", "")))

    def _metrics(self, request: HttpRequest) -> HttpResponse:
        nodes = request.query.get("nodes", "yes")
        if nodes not in ("yes", "no"):
            raise BadRequestError(HTTPStatus.BAD_REQUEST, f"expected yes or no for nodes, got {nodes!r:.100}")
        asks_nodes = nodes == "yes"
        self.poller.note("metrics" if asks_nodes else "own metrics")
        text, content_type = render_metrics(self._overview, request.headers.get("accept", ""), asks_nodes=asks_nodes)
        return HttpResponse(text, content_type, headers=SECURITY_HEADERS)

    # --- the dashboard's data ---------------------------------------------------------------------------------------

    async def _status(self, request: HttpRequest, trusted: bool) -> Any:
        self.poller.note("status")
        return {**self._overview.status(trusted), "has_token": self._access.has_token}

    async def _history(self, request: HttpRequest, trusted: bool) -> Any:
        return self._overview.history(request.query.get("span") == "hours")

    async def _fleet(self, request: HttpRequest, trusted: bool) -> Any:
        self.poller.note("dashboard")
        return self._overview.fleet.body(trusted)

    async def _tasks(self, request: HttpRequest, trusted: bool) -> Any:
        search, state = request.query.get("search", ""), request.query.get("state")
        answer = await self._list_tasks(trusted, "tasks", search=search, state=state)
        return {"tasks": latest_first(answer["tasks"])}

    async def _search(self, request: HttpRequest, trusted: bool) -> Any:
        self._require_token(trusted)
        given = request.query
        where: dict[str, Any] = {name: given.get(name, "") for name in ("id", "family", "task", "state", "search")}
        if given.get("key"):
            where["keys"] = [given["key"]]
        ends = _times(request, "until", "page")
        where["until"] = min(ends.values(), default=None)
        if given.get("seconds"):
            where["since"] = ends.get("until", time.time()) - _number(given["seconds"], MAX_SEARCH_SECONDS, "seconds")
        answer = await self._ask_one("search", where=where, limit=MAX_TASKS + 1)
        answer |= _page(answer["tasks"])
        answer["tasks"] = latest_first(answer["tasks"])  # only now, because the pages go by time alone
        await self._add_progress([task for task in answer["tasks"] if task["state"] == STARTED])
        return answer

    async def _performance(self, request: HttpRequest, trusted: bool) -> Any:
        interval = LONG_PERIOD if request.query.get("span") == "day" else SHORT_PERIOD
        chosen = _times(request, "deploy")
        try:
            return await self._ask_one("performance", interval=interval, task=request.query.get("task", ""), **chosen)
        except BadRequestError as exc:
            raise BadRequestError(exc.status, f"it cannot be read: {reason_for(trusted, str(exc))}") from None

    async def _delayed(self, request: HttpRequest, trusted: bool) -> Any:
        return await self._list_tasks(trusted, "delayed")

    async def _keys(self, request: HttpRequest, trusted: bool) -> Any:
        self._require_token(trusted)
        return await self._ask_one("keys")

    async def _list_tasks(self, trusted: bool, command: str, **arguments: Any) -> Any:
        try:
            answer = await self._ask_one(command, limit=MAX_TASKS, **arguments)
        except BadRequestError as exc:
            raise BadRequestError(exc.status, f"the nodes cannot be asked: {reason_for(trusted, str(exc))}") from None
        tasks = visible(answer["tasks"], trusted)
        if trusted:
            await self._add_progress([task for task in tasks if task["state"] == STARTED])
        return {"tasks": tasks}

    async def _add_progress(self, running: Sequence[dict[str, Any]]) -> None:
        """Give each task its ``progress``, or a ``progress_fault`` that says why that is unknown."""
        responsive = self._overview.responsive()
        if not running or not responsive:
            return
        try:
            answer = await _ask(responsive[0], PROGRESS_TIMEOUT, "progress", {"ids": [task["id"] for task in running]})
        except BadRequestError as exc:
            for task in running:
                task["progress_fault"] = str(exc)
        else:
            for task in running:
                task["progress"] = answer["tasks"].get(task["id"])

    async def _traceback(self, request: HttpRequest, trusted: bool) -> Any:
        self._require_token(trusted)
        groups = await self._ask_one("node", node=request.query.get("node", ""), command="task_failures", arguments={})
        for group in groups:
            if all(group[key] == request.query.get(key) for key in ("name", "state", "exception")):
                return {"traceback": group["traceback"]}
        raise BadRequestError(HTTPStatus.NOT_FOUND, "the node no longer remembers this error")

    async def _running(self, request: HttpRequest, trusted: bool) -> Any:
        limit = _number(request.query.get("limit", "100"), MAX_RUNNING)
        task, process = request.query.get("task"), request.query.get("process")
        workers = [
            each for each in self._overview.workers if process in (None, str(each.position.number), name_of(each))
        ]
        answers = await self._ask_each(workers, "running", limit=limit, task=task, detailed=trusted)
        answered = [child for child, _ in answers]
        silent = [child for child in workers if child not in answered]
        running = [{**each, "process": name_of(child)} for child, answer in answers for each in answer["running"]]
        running += [  # of silent workers, only the blocking task is known
            {key: value for key, value in child.blocked.items() if key != "stack"} | {"process": name_of(child)}
            for child in silent
            if child.blocked and child.blocked["id"] and task in (None, child.blocked["name"])
        ]
        running.sort(key=lambda each: -each["age"])
        if trusted:
            await self._add_progress(running[: min(limit, MAX_TASKS)])
        return {
            "total": sum(answer["total"] for _, answer in answers) + sum(_last_known(child, task) for child in silent),
            "running": running[:limit],
            "silent": self._silent(workers, answered),
        }

    async def _stack(self, request: HttpRequest, trusted: bool) -> Any:
        self._require_token(trusted)
        task_id = request.query.get("id", "")
        for child in self._overview.workers:
            if child.blocked and child.blocked["id"] == task_id and blocked_for(child):
                return {**child.blocked, "process": name_of(child)}
        answers = await self._ask_each(self._overview.workers, "stack", id=task_id)
        found = next(({**answer, "process": name_of(child)} for child, answer in answers if answer), None)
        if found is None and (node := request.query.get("node")):
            stacks = await self._ask_one("node", node=node, command="stacks", arguments={"ids": [task_id]})
            found = {**stacks[task_id], "process": node} if task_id in stacks else None
        if found is None:
            silent = self._silent(self._overview.workers, [child for child, _ in answers])
            unknown = f", or runs in an unresponsive worker: {'; '.join(silent)}" if silent else ""
            raise BadRequestError(HTTPStatus.NOT_FOUND, f"this task is not running here: it has finished{unknown}")
        return found

    async def _dead(self, request: HttpRequest, trusted: bool) -> Any:
        self._require_token(trusted)
        queue, limit = request.query.get("queue", ""), _number(request.query.get("limit", "50"), MAX_DEAD_LETTERS)
        answer = await self._ask_one("dead", queue=self._known_queue(queue), limit=limit)
        counted = self._overview.backlog.get("dead", {}).get(queue, 0)  # RabbitMQ does not count those being read
        listed = len(answer["letters"])
        return {"total": listed if listed < limit else max(counted, listed), **answer}

    async def _failed(self, request: HttpRequest, trusted: bool) -> Any:
        try:
            return {"groups": visible((await self._ask_one("failed"))["groups"], trusted)}
        except BadRequestError as exc:
            raise BadRequestError(exc.status, f"they cannot be read: {reason_for(trusted, str(exc))}") from None

    async def _failed_tasks(self, request: HttpRequest, trusted: bool) -> Any:
        self._require_token(trusted)
        if task_id := request.query.get("id"):
            return await self._ask_one("failed_task", id=task_id)
        group = {key: request.query.get(key, "") for key in ("name", "exception")}
        return await self._ask_one("failed_tasks", limit=MAX_TASKS, **group)

    # --- changes ----------------------------------------------------------------------------------------------------

    async def _pause_or_resume(self, request: HttpRequest, trusted: bool) -> Any:
        command = request.path.removeprefix("/")
        queue = _field(request, "queue", str)
        replies = await self._ask_one("broadcast", command=command, arguments={"queue": queue})
        text = describe_replies(command, replies, self._silent_nodes(replies), is_stored=True)
        if _any_ok(replies) or not any(map(lacks_queue, replies.values())):
            return {"ok": text or f"No node has replied, but the {command} is stored"}
        stored = describe_unconsumed(command, f"{queue:.255}")
        if all(each["name"] != queue for each in self._overview.queues()):
            raise BadRequestError(
                HTTPStatus.NOT_FOUND, sentences(stored, "The queue is unknown, so check its spelling")
            )
        return {"ok": sentences(stored, text)}

    async def _revoke(self, request: HttpRequest, trusted: bool) -> Any:
        terminate = _field(request, "terminate", bool, False)
        ids = _ids(request)
        if not terminate:
            return await self._broadcast("revoke", task_id=ids)
        answer = await self._ask_one("terminate", command="revoke", arguments={"task_id": ids, "terminate": True})
        text = describe_revoke(len(ids), answer, self._silent_nodes(answer["replies"]))
        return {"ok": text, "still_running": answer["still_running"]}

    async def _close_breaker(self, request: HttpRequest, trusted: bool) -> Any:
        key = _field(request, "key", str, "") or None
        return await self._broadcast("close_breaker", name=_field(request, "name", str), key=key)

    async def _pause_task(self, request: HttpRequest, trusted: bool) -> Any:
        return await self._broadcast("pause_task", task_pattern=_task(request))

    async def _resume_task(self, request: HttpRequest, trusted: bool) -> Any:
        return await self._broadcast("resume_task", task_pattern=_task(request))

    async def _max_running(self, request: HttpRequest, trusted: bool) -> Any:
        return await self._broadcast("max_running", task_name=_task(request), count=_field(request, "count", int))

    async def _terminate_task(self, request: HttpRequest, trusted: bool) -> Any:
        requeue = _field(request, "requeue", bool, False)
        arguments = {"task_pattern": _task(request), "requeue": requeue}
        answer = await self._ask_one("terminate", command="terminate_task", arguments=arguments)
        replies = answer["replies"]
        if answer["still_running"]:  # then the nodes' counts include tasks that have not ended
            replies |= {node: {"ok": "The tasks were told to stop"} for node in answer["nodes"]}
        text = self._describe("terminate_task", replies)
        return {"ok": sentences(text, describe_unconfirmed(answer)), "still_running": answer["still_running"]}

    async def _purge_task(self, request: HttpRequest, trusted: bool) -> Any:
        answer = await self._ask_one("purge_task", pattern=_task(request))
        return {"ok": "; ".join([_counted(answer["count"], "deleted")["ok"], *answer["notes"]])}

    async def _purge_key(self, request: HttpRequest, trusted: bool) -> Any:
        answer = await self._ask_one("purge_key", key=_field(request, "key", str))
        return {"ok": "; ".join([_counted(answer["count"], "deleted")["ok"], *answer["notes"]])}

    async def _retry(self, request: HttpRequest, trusted: bool) -> Any:
        answer = await self._ask_one("dead_retry", queue=self._queue_in(request), ids=_ids(request))
        return {"ok": describe_change(answer["count"], "message", "requeued", {})}

    async def _drop(self, request: HttpRequest, trusted: bool) -> Any:
        answer = await self._ask_one("dead_drop", queue=self._queue_in(request), ids=_ids(request))
        return {"ok": describe_change(answer["count"], "message", "deleted", {})}

    async def _change_failed(self, request: HttpRequest, trusted: bool) -> Any:
        retry, group = request.path.endswith("retry"), {key: _field(request, key, str) for key in ("name", "exception")}
        chosen = {"id": _field(request, "id", str, ""), "until": _field(request, "until", str, "")}
        answer = await self._ask_one("failed_change", retry=retry, **group, **chosen)
        verb = "sent again" if retry else "deleted"
        return {"ok": describe_change(answer["count"], "task", verb, answer["skipped"])}

    async def _reload(self, request: HttpRequest, trusted: bool) -> Any:
        self._request_reload()
        return {"ok": "replacing the workers one at a time"}

    async def _broadcast(self, command: str, **arguments: Any) -> Any:
        """Send a remote-control command to all nodes, including those on other hosts."""
        replies = await self._ask_one("broadcast", command=command, arguments=arguments)
        is_stored = command == "revoke" or to_persisted(command, arguments) is not None
        return {"ok": self._describe(command, replies, is_stored=is_stored)}

    def _describe(self, command: str, replies: Mapping[str, Any], *, is_stored: bool = False) -> str:
        """Put the replies into words. Raise BadRequestError if no node has carried out the command."""
        text = describe_replies(command, replies, self._silent_nodes(replies), is_stored=is_stored)
        if _any_ok(replies):
            return text
        stored = "The command is stored all the same, also for workers that start later" if is_stored else ""
        raise BadRequestError(HTTPStatus.CONFLICT, sentences(text or "No node has replied", stored))

    def _silent_nodes(self, replies: Mapping[str, Any]) -> list[str]:
        """Return the nodes that should have replied to a broadcast, and have not."""
        overview = self._overview
        missing = [node.name for node in overview.missing_nodes() if node.back_at is None]
        expected = {*overview.fleet.nodes, *missing, *map(name_of, overview.responsive())}
        expected.update(name_of(child) for child in overview.workers if blocked_for(child))
        return [name for name in expected - set(replies) if not overview.fleet.roster.has_stopped(name)]

    # --- requests to workers ----------------------------------------------------------------------------------------

    async def _ask_each(self, workers: Sequence[Child], command: str, **arguments: Any) -> list[tuple[Child, Any]]:
        """Ask all responsive workers, and return the replies."""

        async def ask(child: Child) -> tuple[Child, Any] | None:
            try:
                return child, await _ask(child, ANSWER_TIMEOUT, command, arguments)
            except BadRequestError:  # the caller reports this worker as silent
                return None

        responsive = [child for child in self._overview.responsive() if child in workers]
        return [answer for answer in await asyncio.gather(*map(ask, responsive)) if answer is not None]

    async def _ask_one(self, command: str, /, **arguments: Any) -> Any:
        """Ask any one responsive worker, about state that they all share."""
        responsive = self._overview.responsive()
        if not responsive:
            silent = "; ".join(self._silent(self._overview.workers, ()))
            raise BadRequestError(
                HTTPStatus.SERVICE_UNAVAILABLE, f"no worker can answer now: {silent or 'none is running'}"
            )
        return await _ask(responsive[0], BROKER_TIMEOUT, command, arguments)

    def _silent(self, workers: Sequence[Child], answered: Sequence[Child]) -> list[str]:
        return [
            f"{name_of(child)} has not answered"
            + (f", its event loop has been blocked for {blocked:.0f} s" if (blocked := blocked_for(child)) else "")
            for child in workers
            if child not in answered
        ]

    # --- arguments --------------------------------------------------------------------------------------------------

    def _require_token(self, trusted: bool) -> None:
        if not trusted:
            raise BadRequestError(HTTPStatus.UNAUTHORIZED, "task details require the [http] token")

    def _queue_in(self, request: HttpRequest) -> str:
        return self._known_queue(_field(request, "queue", str))

    def _known_queue(self, queue: str) -> str:
        known = [each["name"] for each in self._overview.queues()]
        if queue not in known:
            raise BadRequestError(
                HTTPStatus.NOT_FOUND, f"expected a queue of these workers ({', '.join(known[:20])}), got {queue:.100}"
            )
        return queue


def _any_ok(replies: Mapping[str, Any]) -> bool:
    return any("ok" in (reply or {}) for reply in replies.values())


def _last_known(child: Child, task: str | None) -> int:
    """Return how many tasks with this name, or with any, were running at the worker's last report."""
    return child.report.running if task is None else int(child.metrics.get("running", {}).get(task, 0))


async def _ask(child: Child, timeout: float, command: str, arguments: Mapping[str, Any]) -> Any:
    """Return a worker's reply. Raise BadRequestError on a timeout or an error."""
    try:
        async with asyncio.timeout(timeout):
            answer = await asyncio.wrap_future(child.ask(command, **arguments))
    except TimeoutError:
        late = f"{name_of(child)} has not answered within {timeout:g} s, but may still carry out the request"
        raise BadRequestError(HTTPStatus.GATEWAY_TIMEOUT, late) from None
    except OSError as exc:
        raise BadRequestError(HTTPStatus.SERVICE_UNAVAILABLE, f"{name_of(child)}: {exc}") from None
    if isinstance(answer, dict) and "error" in answer:
        raise BadRequestError(HTTPStatus.CONFLICT, str(answer["error"]))
    return answer


def content_security_policy(html: bytes) -> str:
    """Return the Content-Security-Policy: only the inline scripts and styles, and same-origin requests."""
    allowed = [DENY_ALL, "connect-src 'self'", "img-src data:"]
    for tag in "script", "style":
        contents = re.findall(rb"<%b\b[^>]*>(.*?)</%b>" % (tag.encode(), tag.encode()), html, re.DOTALL | re.IGNORECASE)
        hashes = [f"'sha256-{base64.b64encode(hashlib.sha256(each).digest()).decode()}'" for each in contents]
        allowed.append(" ".join([f"{tag}-src", *(hashes or ["'none'"])]))
    return "; ".join(allowed)


def _json(value: Any) -> HttpResponse:
    return HttpResponse(json.dumps(value).encode(), "application/json", headers=SECURITY_HEADERS)


def _health(problem: str) -> HttpResponse:
    status = HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK
    return HttpResponse(f"{problem or 'ok'}\n".encode(), status=status, headers=SECURITY_HEADERS)


def _counted(count: int, what: str) -> Any:
    return {"ok": f"{count} {'message' if count == 1 else 'messages'} {what}"}


def _number(text: str, maximum: int, name: str = "limit") -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"{name}: expected an integer up to {maximum}, got {text:.50}")
    return min(int(text), maximum)


def _page(tasks: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a page of tasks, and the time of the next page's latest. Tasks with the same time stay together."""
    if len(tasks) <= MAX_TASKS:
        return {"tasks": tasks, "next_page": None}
    next_page = tasks[MAX_TASKS]["at"]
    if later := [task for task in tasks if task["at"] > next_page]:
        return {"tasks": later, "next_page": next_page}
    note = f"Over {MAX_TASKS} runs ended in this millisecond; greenworker history lists them all"
    return {"tasks": tasks[:MAX_TASKS], "next_page": math.nextafter(next_page, 0), "notes": [note]}


def _times(request: HttpRequest, *names: str) -> dict[str, float]:
    """Return those of the named Unix times that the query has."""
    given = {name: request.query[name] for name in names if request.query.get(name)}
    for name, text in given.items():
        if not re.fullmatch(r"[0-9]{1,11}(\.[0-9]{1,9})?", text):
            raise BadRequestError(HTTPStatus.BAD_REQUEST, f"{name}: expected a Unix time, got {text:.50}")
    return {name: float(text) for name, text in given.items()}


def _field(request: HttpRequest, name: str, kind: type, default: Any = None) -> Any:
    """Return a field of the request's JSON body. Raise BadRequestError if it is missing or has another type."""
    try:
        fields = json.loads(request.body)
    except (ValueError, RecursionError) as exc:
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"the body is not valid JSON: {exc}") from None
    value = fields.get(name, default) if isinstance(fields, dict) else None
    if not isinstance(value, kind):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"expected an object with a field {name} of type {kind.__name__}")
    return value


def _task(request: HttpRequest) -> str:
    task: str = _field(request, "task", str)
    if not re.fullmatch(patterns.NAME, task):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"task: expected a task name on one line, got {task!r:.100}")
    return task


def _ids(request: HttpRequest) -> list[str]:
    ids: list[Any] = _field(request, "ids", list)
    if not ids or len(ids) > MAX_DEAD_LETTERS or not all(isinstance(each, str) for each in ids):
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"ids: expected a list of 1 to {MAX_DEAD_LETTERS} strings")
    return ids
