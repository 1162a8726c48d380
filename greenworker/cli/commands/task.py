"""``greenworker task``: says where a task is, or how it ended."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Any

from greenworker.app.app import App
from greenworker.app.remote.aftermath import unknown_ids
from greenworker.app.remote.dead_letters import find_dead_letters
from greenworker.app.remote.history import find_tasks, merge_entries
from greenworker.app.remote.stored_history import HistoryReader
from greenworker.app.remote.survey import Survey, reply_timeout
from greenworker.app.services import driver_for, history_store, publisher_options
from greenworker.app.task_sections import has_history
from greenworker.broker.drivers import driver_class_for
from greenworker.broker.limits.store import paused_queue
from greenworker.broker.results.progress import Progress, progress_of
from greenworker.cli import deployment
from greenworker.cli.commands.queues import queue_table
from greenworker.cli.output import escape_control_chars, one_line, warn
from greenworker.cli.project import chord_progress, client_app
from greenworker.cli.remote import print_json
from greenworker.cli.replies import format_elapsed, format_seconds
from greenworker.cli.terminal import Console
from greenworker.cli.values import format_time
from greenworker.cli.workflow_tree import WorkflowReader, draw, overall_state, progress
from greenworker.errors import EXIT_INTERRUPTED, EXIT_OK, GreenworkerError, ResultsError, UsageError
from greenworker.execution.middleware.history import SCHEDULED, WAITING
from greenworker.protocol.attempts import attempt_number, latest_first
from greenworker.protocol.costs import PARTS, REST
from greenworker.protocol.display import bounded_repr, safe_str, shorten
from greenworker.protocol.history import Query
from greenworker.protocol.redaction import mask_error
from greenworker.protocol.results import (
    IGNORED,
    READY_STATES,
    RECEIVED,
    REJECTED,
    RETRY,
    REVOKED,
    STARTED,
    SUCCESS,
    ResultMeta,
)
from greenworker.settings.command_line import WORDS

SUMMARY = "Show where a task is, or how it ended."
EXIT_NOT_FOUND = 1
UNKNOWN = "UNKNOWN"
MAX_SCANNED = 2_000  # dead letters, and messages that are delayed on the broker
MAX_SIDE_QUEUES = 100  # each takes a connection
FOLLOW_INTERVAL = 0.5  # seconds between two looks, which take another second each
MAX_STORED = 100  # attempts, and runs of its children
MAX_LISTED = 20  # of each
BAR_WIDTH = 20  # characters
FIELDS = (
    "name",
    "queue",
    "node",
    "attempt",
    "at",
    "runtime",
    "due",
    "result",
    "exception",
    "error",
    "traceback",
    "waits_for",
    "keys",
    "parent",
    "root",
    "arguments",
    "waited",
    "wait_error",
    "breakdown",
)

DESCRIPTION = """\
Show a task's state, progress, worker, attempts, last error and result. This asks the workers, which remember their
recent tasks, the history ([task] history) and the result backend, and looks at the first 2,000 delayed messages and
dead letters. It does not search the queues, so a task that no worker has received yet is UNKNOWN. For the id of a
chain, group or chord, it also draws the workflow's tasks as a tree."""

EPILOG = """\
exit codes:
   0  the task was found (with --follow: and succeeded)
   1  the task is unknown (with --follow: did not succeed)
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker task -A shop.tasks 1f0c4b5e-7d0e-4d0a-9b0e-0c8f5a3e2d11
  greenworker task -C shop.ini 1f0c4b5e-7d0e-4d0a-9b0e-0c8f5a3e2d11 --follow
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] ID"
    parser.add_argument(WORDS, metavar="ID", nargs="*", help="the task's id")
    parser.add_argument("-f", "--follow", action="store_true", help="print each change until the task ends")
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Print the task once, or with --follow whenever it changes."""
    app = client_app("task", namespace, always_import=True)
    if len(namespace.words) != 1:
        raise UsageError(f"expected one task id, got {len(namespace.words)}; see --help")
    search = TaskSearch(app, namespace)
    shown = None
    try:
        while True:
            task, found = search.look()
            is_last = not namespace.follow or task["ended"]
            latest = [task[key] for key in ("state", "attempt", "node", "chord", "workflow", "progress", "ended")]
            if latest != shown:
                _print(app, task, found, namespace, in_full=is_last)
            if is_last:
                is_good = task["state"] == SUCCESS if namespace.follow else task["state"] != UNKNOWN
                return EXIT_OK if is_good else EXIT_NOT_FOUND
            shown = latest
            time.sleep(FOLLOW_INTERVAL)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


class TaskSearch:
    """Combines what the workers, the result backend and the broker know about one task."""

    def __init__(self, app: App, namespace: argparse.Namespace) -> None:
        self._app = app
        self._namespace = namespace
        self._id: str = namespace.words[0]
        self._warned: set[str] = set()
        self._dead_counts: Mapping[str, int] = {}  # when the dead letters were last read

    def look(self) -> tuple[dict[str, Any], Survey]:
        """Return the task as ``--json`` prints it, and the survey that was taken on the way."""
        app, timeout = self._app, self._namespace.timeout
        found = deployment.take_survey(app, self._namespace)
        history = []
        if found.nodes:
            with app.control.connected() as control:
                history = find_tasks(control, found.nodes, self._id, exact=True, timeout=reply_timeout(timeout))
        else:
            self._warn(deployment.no_workers(app, found, timeout))
        family = self._stored_family() if has_history(app.settings) or not history else []
        history = latest_first(merge_entries([entry for entry in family if entry["id"] == self._id], history))
        children = {entry["id"]: entry for entry in reversed(latest_first(family)) if entry["id"] != self._id}
        task: dict[str, Any] = {
            "id": self._id,
            "state": UNKNOWN,
            "dead_letter": None,
            "chord": None,
            "limit": None,
            "paused_by": None,
            **dict.fromkeys(FIELDS),
        }
        task |= _from_history(history)
        stored = self._read(lambda: app.results.get(self._id))
        task |= _from_backend(stored, task["state"], task["exception"])
        task["progress"] = None if task["state"] in READY_STATES else progress_of(stored)
        if task["state"] in {UNKNOWN, RETRY}:
            task |= self._parked(found) or self._set_aside(found)
        if task["state"] not in {SUCCESS, STARTED, RECEIVED}:
            task |= self._dead_letter(found, task["state"])
        if task["state"] == WAITING:
            group = history[0]["group"]
            missing, parts = self._read(lambda: chord_progress(app, group)) or (None, None)
            task["chord"] = {"group": group, "parts": parts, "missing": missing}
        task["workflow"] = tree = self._read(lambda: WorkflowReader(app).around(self._id))
        if task["state"] == UNKNOWN and tree is not None and "id" not in tree:
            task["state"] = overall_state(tree)
        if task["state"] in {UNKNOWN, REVOKED} and not history:  # a revoke stores that state for any id
            self._warn_if_shortened(found)
        task["ended"] = task["state"] in {*READY_STATES, IGNORED} or task["dead_letter"] is not None
        task["backlog"] = {queue.name: queue.depth for queue in found.queues if queue.depth}
        return {**task, "history": history, "children": list(children.values())}, found

    def _warn_if_shortened(self, found: Survey) -> None:
        """Lists show only the start of an id, which is easy to copy from there."""
        if not found.nodes:
            return
        with self._app.control.connected() as control:
            unknown = unknown_ids(control, [self._id], list(found.nodes), reply_timeout(self._namespace.timeout))
        whole_ids = ", ".join(unknown.get(self._id, ()))
        if whole_ids:
            self._warn(one_line(f"{self._id} is only the start of {whole_ids}. To see such a task, give its whole id"))

    def _stored_family(self) -> list[dict[str, Any]]:
        """Return the latest stored runs of this task, and of its children."""
        try:
            with contextlib.closing(history_store(self._app.settings)) as store:
                own = HistoryReader(store).search(Query(id=self._id), MAX_STORED)
                family = HistoryReader(store).search(Query(family=self._id), MAX_STORED)
        except GreenworkerError as exc:
            self._warn(f"The history cannot be read: {exc}")
            return []
        return [*own, *(entry for entry in family if entry["id"] != self._id)]

    def _read(self, call: Callable[[], Any]) -> Any:
        try:
            return deployment.call_backend(call, self._namespace.timeout) if deployment.has_backend(self._app) else None
        except ResultsError as exc:
            self._warn(f"The result backend cannot be read: {exc}")
            return None

    def _parked(self, found: Survey) -> dict[str, Any]:
        settings = self._app.settings
        names = [queue.name for queue in found.queues if queue.delayed != 0]
        with contextlib.closing(driver_for(settings).read_parked(names, publisher_options(settings))) as parked:
            for queue, envelope in itertools.islice(parked, MAX_SCANNED) if names else ():
                if envelope.headers.get("id") == self._id:
                    due = _eta_of(envelope.headers)
                    name, retries = envelope.headers.get("task"), envelope.headers.get("retries")
                    attempt = attempt_number(retries, envelope.headers) if isinstance(retries, int) else None
                    return {"state": SCHEDULED, "name": name, "queue": queue, "attempt": attempt, "due": due}
        return {}

    def _set_aside(self, found: Survey) -> dict[str, Any]:
        settings, left = self._app.settings, MAX_SCANNED
        if not driver_class_for(settings.broker.url[0]).can_browse:
            return {}
        for side in found.side_queues[:MAX_SIDE_QUEUES]:
            with contextlib.closing(driver_for(settings).dead_queue(side.name, publisher_options(settings))) as queue:
                for each in itertools.islice(queue.browse(), left):
                    headers, left = each.envelope.headers, left - 1
                    if headers.get("id") == self._id:
                        due = _eta_of(headers)  # the retry of an ordered task waits here
                        if due is not None and due <= time.time():
                            due = None
                        return {
                            "state": SCHEDULED,
                            "name": headers.get("task"),
                            "queue": side.origin,
                            "limit": side.task,
                            "paused_by": side.task if side == paused_queue(side.origin, side.task) else None,
                            "due": due,
                        }
            if not left:
                break
        if not left or found.side_queues[MAX_SIDE_QUEUES:]:
            self._warn("Not all tasks that wait for a limit were searched")
        return {}

    def _dead_letter(self, found: Survey, state: str) -> dict[str, Any]:
        counts = {queue.name: queue.dead for queue in found.queues if queue.dead}
        if counts == self._dead_counts:
            return {}
        self._dead_counts = counts
        if not driver_class_for(self._app.settings.broker.url[0]).can_browse:
            self._warn("The dead letters were not searched, because this broker's queues cannot be browsed")
            return {}
        with contextlib.ExitStack() as cleanup:
            for each in itertools.islice(find_dead_letters(self._app, list(counts), cleanup), MAX_SCANNED):
                if each.content.id == self._id:
                    death = each.content.last_death
                    state = state if state in READY_STATES else REJECTED
                    return {
                        "state": state,
                        "name": each.content.task,
                        "queue": death.queue,
                        "dead_letter": asdict(death),
                    }
        if sum(counts.values()) > MAX_SCANNED:
            self._warn(f"Only {MAX_SCANNED:,} dead letters were searched; greenworker dead show searches all")
        return {}

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            warn("task", text)


def _eta_of(headers: Mapping[str, Any]) -> float | None:
    try:
        return datetime.fromisoformat(headers.get("eta", "")).timestamp()
    except (TypeError, ValueError):  # without an ETA, it waits for a limit
        return None


def _from_history(history: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the latest entry, with the latest error of any attempt."""
    if not history:
        return {}
    failed = next((entry for entry in history if entry["exception"]), history[0])
    stored = next((entry for entry in history if entry["arguments"] is not None), history[0])
    latest = {**history[0], "arguments": stored["arguments"], "root": stored["root"]}
    latest |= {key: failed[key] for key in ("exception", "error", "traceback")}
    return {key: latest[key] for key in ("state", *FIELDS)}


def _from_backend(stored: ResultMeta | None, state: str, exception: str | None) -> dict[str, Any]:
    """Return what the stored result adds to a task that the workers know in ``state``, with ``exception``."""
    if stored is None or state in {STARTED, RECEIVED}:
        return {}
    if state not in {UNKNOWN, stored.status} and stored.status not in READY_STATES:
        return {}
    # If the states differ, a worker that did not reply has run it since.
    task: dict[str, Any] = (
        {} if state in {stored.status, REJECTED} else dict.fromkeys(("node", "attempt", "at", "runtime", "due"))
    )
    if not isinstance(stored.result, BaseException):
        task["result"] = bounded_repr(stored.result)
    elif (stored.status, type(stored.result).__name__) != (state, exception):  # only workers know the masked values
        task |= {"exception": type(stored.result).__name__, "error": shorten(mask_error(safe_str(stored.result)))}
        task |= {"traceback": mask_error(stored.traceback)} if stored.traceback else {}
    return {**task, "state": stored.status}


# --- printing ---------------------------------------------------------------------------------------------------------


def _print(app: App, task: Mapping[str, Any], found: Survey, namespace: argparse.Namespace, *, in_full: bool) -> None:
    if namespace.json:
        print_json(task)
    elif not in_full:
        parts = [format_time(time.time()), _summary(task), _progress_text(task["progress"])]
        print(one_line("  ".join(filter(None, parts))))
    else:
        for label, text in _rows(task):
            if text is not None:
                print(escape_control_chars(f"{label:<12} {text}".rstrip().replace("\n", "\n" + " " * 13)))
        backlog = [queue for queue in found.queues if queue.depth or queue.delayed]
        if task["state"] == UNKNOWN and (backlog or found.delayed):
            print("\nIt may be waiting in one of these queues:")
            Console().print(queue_table(backlog or found.queues))
        elif task["state"] == UNKNOWN:
            print("\nThe known queues are empty. It may have ended long ago, or have gone to another queue or broker.")
            print("If its worker has just died or lost the broker, it may still return to its queue.")
        if task["state"] == UNKNOWN:
            print(one_line(deployment.describe_scope(found)))
            if others := deployment.other_queues(app, found):
                print(one_line(others))
    print(end="", flush=True)


def _rows(task: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    yield from (("Task", task["name"]), ("Id", task["id"]), ("State", _summary(task)), ("Queue", task["queue"]))
    yield "Attempt", None if task["chord"] else task["attempt"]
    yield "Keys", " ".join(task["keys"] or ()) or None
    yield "Arguments", one_line(task["arguments"] or "") or None
    yield "Progress", _progress_text(task["progress"])
    yield "Result", task["result"]
    yield "Time", task["breakdown"] and _time_text(task["waited"], task["wait_error"], task["breakdown"])
    attempts = [entry for entry in task["history"] if entry["runtime"] is not None]
    yield "Attempts", _lines(attempts[::-1], _attempt_text) if len(attempts) > 1 else None
    yield "Parent", None if task["parent"] == task["id"] else task["parent"]  # Celery's retries are their own children
    for entry in task["history"][:1]:
        yield "Cause", entry["error"] if entry["runtime"] is None and entry["error"] != task["error"] else None
    yield "Children", _lines(task["children"], _child_text) or None
    yield "Workflow", task["workflow"] and "\n".join(map(one_line, draw(task["workflow"])))
    if death := task["dead_letter"]:
        yield "Dead letter", f"{death['kind']}: {death['reason']}"
        yield "", f"To send it again: greenworker dead retry -Q {death['queue']} {task['id']}"
    yield "Last error", task["exception"] and f"{task['exception']}: {task['error']}"
    yield "", task["traceback"]


def _time_text(waited: float, wait_error: int | None, breakdown: Mapping[str, Any]) -> str:
    """Describe where the time of a run went, leaving out the parts that took none."""
    labels = {**PARTS, REST: REST}
    if wait_error is None:
        texts = [f"waited {format_seconds(waited)} in the worker (unknown in the queue)"]
    else:
        texts = [f"waited {'at least ' if wait_error else ''}{format_seconds(waited)} to start"]
    for part, seconds in breakdown["parts"].items():
        if seconds is None:
            texts.append(f"{labels[part]} unknown")
        elif part == "calls":
            texts += (f"{host} {format_seconds(each)}" for host, each in breakdown["hosts"].items())
        elif seconds >= 0.0001:
            count = f" (queries: {breakdown['queries']:,})" if part == "database" else ""
            texts.append(f"{labels[part]} {format_seconds(seconds)}{count}")
    return ", ".join(texts)


def _lines(entries: Sequence[Mapping[str, Any]], describe: Callable[[Mapping[str, Any]], str]) -> str:
    more = ["... (greenworker history ID lists the earlier ones)"] if len(entries) > MAX_LISTED else []
    return "\n".join([*more, *(one_line(describe(entry)) for entry in entries[-MAX_LISTED:])])


def _attempt_text(entry: Mapping[str, Any]) -> str:
    ended = format_time(entry["at"])
    took = f"{entry['state']} after {format_seconds(entry['runtime'])} on {entry['node']}"
    return f"{entry['attempt']}  {ended}  {took}  {entry['exception'] or ''}".rstrip()


def _child_text(entry: Mapping[str, Any]) -> str:
    return f"{entry['id']}  {entry['state']}  {entry['name']}"


def _progress_text(reported: Progress | None) -> str | None:
    if reported is None:
        return None
    state = "" if reported["state"] == "PROGRESS" else f"{reported['state']} "
    if reported["fraction"] is None:
        return f"{state}{reported['text']}"
    done = "#" * int(reported["fraction"] * BAR_WIDTH)
    return f"{state}[{done.ljust(BAR_WIDTH, '-')}] {reported['text']}"


def _why_parked(task: Mapping[str, Any]) -> str | None:
    if task["paused_by"]:
        return f"waiting on the broker, because {task['paused_by']} is paused"
    if task["limit"]:
        return f"waiting on the broker for a limit of {task['limit'].removesuffix(' per task')}"
    return None


def _summary(task: Mapping[str, Any]) -> str:
    state, now = task["state"], time.time()
    if state == UNKNOWN:
        return f"{state}: no worker remembers it, and no result is stored"
    if chord := task["chord"]:
        missing = "" if chord["parts"] is None else f"; {chord['missing']} of {chord['parts']} parts are missing"
        return f"{state}: it is the body of chord {chord['group']}{missing}"
    if (due := task["due"]) is not None:
        when = f"in {format_elapsed(due - now)}" if due > now else f"{format_elapsed(now - due)} ago"
        return f"{state}: due {when}, at {format_time(due)}"
    if task["at"] is None or task["limit"]:
        detail = _why_parked(task) or (task["workflow"] and progress(task["workflow"]))
        return f"{state}: {detail}" if detail else str(state)
    age = format_elapsed(now - task["at"])
    if state in {STARTED, RECEIVED, SCHEDULED}:
        reason = task["waits_for"] or "a slot or a limit"  # Celery's workers do not say
        doing = {STARTED: "running", RECEIVED: f"waiting for {reason}", SCHEDULED: "waiting for its ETA"}[state]
        return f"{state}: {doing} on {task['node']}" + (f" for {age}" if state == STARTED or task["attempt"] else "")
    took = "" if task["runtime"] is None else f", after running for {task['runtime']:,.3f}s"
    return f"{state}: {age} ago on {task['node']}{took}"
