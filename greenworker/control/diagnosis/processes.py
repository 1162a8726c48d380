"""The findings that only a supervisor's own dashboard can see: about its processes, and the nodes that it misses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import field

from greenworker.base.records import record
from greenworker.control.diagnosis.model import PROBLEM, RECENT, WARNING, Finding, at_least, listing, section_for, span

MAX_PENDING_RESULTS = 100


@record
class Blocker:
    """The task that blocks an event loop. Code outside any task has no id."""

    id: str = ""
    name: str = "Code outside any task"


@record
class ProcessStatus:
    name: str = ""
    state: str = ""
    running: int = 0
    idle_because: str = ""  # why it does not consume
    blocked_for: float = 0.0
    blocked_by: Blocker = field(default_factory=Blocker)
    started_at: float = 0.0
    last_end: str = ""  # of its predecessor, such as "by SIGKILL"


@record
class MissingNode:
    """A node that has been silent from ``since`` until ``back_at``, or until now. Both are Unix times."""

    name: str = ""
    queues: Sequence[str] = ()
    since: float = 0.0
    back_at: float | None = None
    has_events: bool = True  # otherwise a clean stop would have looked the same


@record
class SupervisorStatus:
    """The part of ``/status`` that these rules need. ``why`` says why no process consumes."""

    time: float = 0.0
    state: str = ""
    why: str = ""
    processes: Sequence[ProcessStatus] = ()
    missing_nodes: Sequence[MissingNode] = ()
    queues_fault: str = ""
    results_fault: str = ""
    results_waiting: int = 0


def check_processes(status: SupervisorStatus) -> Iterator[Finding]:
    for process in status.processes:
        yield from _check_process(process, status)
    for node in status.missing_nodes:
        yield _missing(node, status.time)
    is_explained = any(each.blocked_for or each.idle_because for each in status.processes)  # by the findings above
    if status.why and not is_explained:
        level = PROBLEM if status.state == "ready" else WARNING
        yield Finding(level, "processes", f"No process is consuming: {status.why}", kind="idle")
    if status.queues_fault and not all(each.blocked_for for each in status.processes):
        yield Finding(PROBLEM, "broker", f"Queue depths are unavailable: {status.queues_fault}", kind="broker")
    if status.results_fault:
        text = f"Results cannot be stored: {status.results_fault}"
        if status.results_waiting:
            text += f"; {status.results_waiting:,} wait"
        yield Finding(PROBLEM, "backend", text, kind="backend")
    elif status.results_waiting > MAX_PENDING_RESULTS:
        yield Finding(WARNING, "backend", f"{status.results_waiting:,} results are not stored yet", kind="backend")


def _check_process(process: ProcessStatus, status: SupervisorStatus) -> Iterator[Finding]:
    name = process.name
    # During a reload, an old or a new process is idle on purpose. That matters only if no other one consumes.
    is_none_consuming = bool(status.why)
    should_consume = is_none_consuming or process.state == "ready"
    if process.blocked_for:
        yield _blocked(process)
    elif process.idle_because and should_consume:
        yield Finding(PROBLEM, "processes", f"{name} is not consuming: {process.idle_because}", "", "idle", name)
    was_killed = process.last_end.startswith("by ")  # as in "by SIGKILL"
    if was_killed and status.time - process.started_at < RECENT:
        text = f"The previous process of {name} was killed {process.last_end}"
        yield Finding(WARNING, "processes", text, "", "killed", name)


def _missing(node: MissingNode, now: float) -> Finding:
    who = f"{node.name} (consuming {listing(node.queues)})" if node.queues else node.name
    if node.back_at is not None:
        text = f"{who} was silent for {at_least(node.back_at - node.since)}, until {span(now - node.back_at)} ago"
        return Finding(WARNING, "nodes", text, "look for a crash or a blocked event loop in its log", "back", node.name)
    text = f"{who} has not replied for {at_least(max(1.0, now - node.since))}"
    if not node.has_events:
        text += ". Without its heartbeats, it is not known whether it was stopped on purpose"
        fix = "if it was not, read its log. To tell the two apart, omit --without-heartbeat and --without-gossip"
        return Finding(WARNING, "nodes", text, fix, "no_reply", node.name)
    text += ", and has not announced a stop"
    fix = "read its log: it was killed, a task blocks it, or it cannot reach the broker"
    return Finding(PROBLEM, "nodes", text, fix, "no_reply", node.name)


def _blocked(process: ProcessStatus) -> Finding:
    blocker = process.blocked_by
    text = f"{blocker.name or Blocker().name} has blocked {process.name} for {span(process.blocked_for)}"
    if process.running > 1:
        text += f", and {process.running - 1:,} other task(s) in it must wait"
    if not blocker.id:
        return Finding(PROBLEM, "processes", text, "", "blocked", process.name)
    fix = f"if it does that in most runs, give it isolation = process, in [{section_for('task', blocker.name)}]"
    return Finding(PROBLEM, "processes", text, fix, "blocked", process.name, ("stack", blocker.id))
