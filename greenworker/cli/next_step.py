"""The settings and the command line that ``greenworker doctor --write`` proposes.

Rule: the file is added to the worker's present settings. It turns a task green only if the examination has found
nothing against that, and its comments say what the operator vouches for. Because only one section applies to a task,
a new section repeats the values of the one that it hides.
"""

from __future__ import annotations

import argparse
import math
import shlex
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from greenworker.base import patterns
from greenworker.cli.output import one_line
from greenworker.control.diagnosis.costs import MIN_SHARE, summarize_costs
from greenworker.control.diagnosis.facts import Limit, Setup
from greenworker.control.diagnosis.losses import NOTABLE_SHARE
from greenworker.control.diagnosis.model import Deployment, Finding, max_running, section_for
from greenworker.control.diagnosis.tasks import TaskSummary, known_to_share
from greenworker.settings.ini import OWN_DROP_INS, SERVICE_DIRECTORY
from greenworker.settings.named import GREEN, PROCESS, split_host
from greenworker.settings.table import ROW_BY_NAME

WANTED_GAIN = 4  # times the baseline; if fewer runs fit on a core, the core would be the limit
LOGINS = {"mail": 20, "ssh": 8}  # OpenSSH refuses more than 10 at once by default
NO_CANDIDATE = "no task has so far been busy, mostly waited, and passed its examination or run in green threads"
WORKERS_DIFFER = (
    "The workers differ, so one file cannot set their concurrency. To let a worker run more green tasks at once, "
    "replace its -c N with --min-concurrency N"
)
LEAVE_THREADS = (
    "Tasks that wait gain nothing in the threads pool. To run them in green threads, replace it with -P gevent "
    "--thread-safe, and raise -c to what your services can take. The migration guide lists what to check first"
)
VOUCHING = (
    "It mostly waits, and nothing against green threads was found in {runs} examined runs. That is no proof. With this "
    "line, you vouch that its runs can overlap in one process: that neither the task nor anything that it calls keeps "
    "a run's data in a global or in a file named after the process, skips its work while another run holds a lock, or "
    "crashes the process"
)
HEADER = "# Proposed by greenworker doctor from the runs so far. Review it, and ask the doctor again once it applies."


class Proposal(NamedTuple):
    """Without ``values``, it is only a remark. With a ``doubt``, they are written as a comment."""

    section: str
    values: Mapping[str, object]
    seen: str
    doubt: str = ""


def setups(found: Deployment) -> list[Setup]:
    """Return how each worker was started, or nothing if one of them is too old to say."""
    known = [node.setup for node in found.facts.values() if node.setup is not None]
    return known if len(known) == len(found.facts) else []


def propose(found: Deployment, tasks: Sequence[TaskSummary], findings: Sequence[Finding]) -> list[Proposal]:
    """Return the next step. Of several proposals for one task name's section, the first wins."""
    if not setups(found):
        return []
    cures = [Proposal(section, values, each.text) for each in findings for section, values in each.sections.items()]
    chosen: list[Proposal] = []
    for each in *cures, *_for_tasks(found, tasks):
        if not any(patterns.matches(each.section, earlier.section) for earlier in chosen):
            chosen.append(each)
    turned_green = {each.section for each in chosen if each.values.get("isolation") == GREEN and not each.doubt}
    green = [task for task in tasks if not task.facts.in_children or section_for("task", task.name) in turned_green]
    for_workers: list[Proposal] = []
    for name in sorted({setup.name for setup in setups(found)}):
        nodes = {key: node for key, node in found.facts.items() if node.setup and node.setup.name == name}
        own = replace(found, facts=nodes)
        for_workers += _for_worker(own, [task for task in green if _setups_running(own, task.name)])
    return [*for_workers, *sorted(chosen, key=lambda each: each.section)]


def _worker_section(setup: Setup) -> str:
    return f"worker {setup.name}" if setup.name else "worker"


def _setups_running(found: Deployment, task: str) -> list[Setup]:
    """Return how the workers were started on which a task has run."""
    nodes = [node for node in found.facts.values() if task in node.tasks and node.tasks[task].runs]
    return [node.setup for node in nodes if node.setup is not None]


def _for_worker(found: Deployment, tasks: Sequence[TaskSummary]) -> Iterator[Proposal]:
    """Propose the concurrency, the children and the processes for green ``tasks``, or say why they stay as they are.

    ``found`` has the nodes of one section [worker NAME], or those without one.
    """
    workers = setups(found)
    setup = workers[0]
    section = _worker_section(setup)
    if len({(each.baseline, each.may_grow, each.processes) for each in workers}) > 1:
        yield Proposal(section, {}, WORKERS_DIFFER)
        return
    if found.lacks_cpu:
        yield Proposal(section, {}, "The concurrency stays as it is, because a worker lacks CPU time")
        return
    waiting = [(task.costs.seconds, task.per_core) for task in tasks if task.costs and task.per_core]
    if waiting and setup.has_threads_pool and setup.baseline > 1:
        yield Proposal(section, {}, LEAVE_THREADS)
        return
    if not (waiting and setup.may_grow):
        seen = NO_CANDIDATE if setup.may_grow else "the worker's pool, -c 1 or max_tasks_per_child = 1 asks for that"
        yield Proposal(section, {}, f"The concurrency stays as it is, because {seen}")
        return
    baseline = setup.baseline * (setup.processes or 1)
    if setup.is_fixed:
        yield _free_concurrency(section, setup, baseline)
    has_children_by_default = any(task.in_children and not task.has_own_isolation for _, task in found.task_facts())
    if has_children_by_default and setup.is_fixed and setup.children is None:
        seen = f"The other tasks stay in child processes, and still run at most {baseline} at once"
        yield Proposal(section, {"children": baseline}, seen)
    # A task of which ``per_core`` runs fill a core computes for 1 / per_core of its time. From that follows how many
    # runs of the present mix of tasks fill a core, and so how many processes WANTED_GAIN times the baseline needs.
    cpu_seconds = sum(seconds / per_core for seconds, per_core in waiting)
    per_core = sum(seconds for seconds, _ in waiting) / cpu_seconds
    processes = min(setup.cores, baseline, math.ceil(WANTED_GAIN * baseline / per_core))
    if processes > 1 and setup.processes in (None, 1) and not _has_full_cores(found):
        seen = (
            f"About {per_core:.0f} of the waiting tasks at once fill a core, and the worker has {setup.cores} cores. "
            "Each process takes memory of its own, so leave this line out if memory matters more than speed"
        )
        if not setup.is_prefork:
            seen += ". With this line, you vouch that no task counts on sharing a global or a lock with all other runs"
        yield Proposal(section, {"processes": processes}, seen)


def _has_full_cores(found: Deployment) -> bool:
    """Return whether the runs of all task names together spend much of their time waiting for a core."""
    costs = summarize_costs(node.costs for node in found.facts.values())
    return sum(each.part("core") for each in costs) > MIN_SHARE * sum(each.seconds for each in costs)


def _free_concurrency(section: str, setup: Setup, baseline: int) -> Proposal:
    """Propose to turn a fixed concurrency into the minimum of ``concurrency = auto``, unless it is an upper limit."""
    if setup.is_upper_limit:
        return Proposal(section, {}, "The concurrency stays as it is, because it is what your service takes")
    seen = (
        f"The worker runs up to {baseline} tasks at once. It keeps that, and runs more green tasks while they go well, "
        "up to 1,000. With these lines, you vouch that your services can take that. The worker backs off when one "
        "refuses calls, but those calls are lost unless the task retries, so give a fragile service a max_running"
    )
    if not setup.is_prefork:
        seen += ". Green tasks are not examined, so check first that they keep no run's data in a global"
    values = {"concurrency": "auto", "min_concurrency": baseline}
    return Proposal(section, {**values, "autoscale": ""} if setup.has_autoscale else values, seen)


def _for_tasks(found: Deployment, tasks: Sequence[TaskSummary]) -> Iterator[Proposal]:
    for name, evidence in known_to_share(found).items():
        seen = (
            f"Its runs share state: {evidence}. If other tasks read what it stores there, keep them in child "
            "processes too. The doctor's report says what to change in the code. Once you have done that, remove this "
            "section, so that the doctor can propose the task for green threads"
        )
        yield Proposal(section_for("task", name), {"isolation": PROCESS}, seen)
    for task in tasks:
        losses = task.losses
        workers = _setups_running(found, task.name)
        is_candidate = task.facts.in_children and task.facts.is_examined and task.suits == GREEN and task.per_core
        if is_candidate and all(setup.may_grow for setup in workers):
            yield _to_green(task, workers)
        if losses.has_met_limit_everywhere and losses.has_failed_repeatedly and not task.facts.max_running:
            seen = f"It has met a limit: {losses.met_limits[0].reason}"
            yield Proposal(section_for("limit", task.name), max_running(losses.met_limit), seen)
        if task.per_core and task.facts.login_limit:
            yield _more_logins(task.name, task.facts.login_limit)


def _to_green(task: TaskSummary, workers: Sequence[Setup]) -> Proposal:
    seen = VOUCHING.format(runs=task.facts.watched_runs)
    if any(setup.recycles_children for setup in workers):
        seen += ". It must not leak memory either, because only children are replaced after some tasks or at some size"
    doubt = ""
    if (share := task.losses.share("all")) >= NOTABLE_SHARE:
        doubt = f"{share:.0%} of its runs have gone wrong: first check that more at once cannot add to that"
    return Proposal(section_for("task", task.name), {"isolation": GREEN}, seen, doubt)


def _more_logins(name: str, limit: Limit) -> Proposal:
    count = max(LOGINS[limit.cause], 2 * limit.limit)
    seen = f"Each worker runs only {limit.limit} at once, because runs that {limit.host} refused would be lost"
    doubt = f"only you know whether that server accepts {count} connections from each worker"
    return Proposal(section_for("limit", name), {"max_running": count}, seen, doubt)


def changes(proposals: Sequence[Proposal], found: Deployment) -> list[Proposal]:
    """Return the proposals that would change a setting, so no remarks. Those that are unsafe have a ``doubt``."""
    changing = []
    for each in proposals:
        present, doubt = _present_values(each, found)
        if any(present.get(key) != str(value) for key, value in each.values.items()):
            changing.append(each._replace(doubt=doubt or each.doubt))
    return changing


def as_ini(proposals: Sequence[Proposal], found: Deployment) -> str:
    """Return the file, without what is set already. What cannot safely be set is a comment."""
    lines = [HEADER]
    remarks = [each for each in proposals if not each.values]
    for each in *remarks, *changes(proposals, found):
        mark = "# " if each.doubt else ""
        header = f"{mark}[{one_line(each.section)}]"
        if header not in lines:
            lines += ["", header]
        comment = f"{each.seen}. NOT SET, because {each.doubt}." if each.doubt else f"{each.seen}."
        lines += [f"# {line}" for line in textwrap.wrap(one_line(comment), 110)]
        lines += [f"{mark}{key} = {value}".rstrip() for key, value in each.values.items()]
        present, _ = _present_values(each, found)
        if kept := [f"{mark}{key} = {value}" for key, value in present.items() if key not in each.values]:
            lines += ["# From the section that has applied so far:", *kept]
    return "\n".join(lines) + "\n"


def _present_values(proposal: Proposal, found: Deployment) -> tuple[dict[str, str], str]:
    """Return the keys and values of the section that now applies to a proposal's tasks, and a doubt or "".

    Only one section applies to a task, so the proposed one would hide it. With a doubt, the values are empty. A
    proposal for a worker gets neither values nor a doubt.
    """
    kind, _, pattern = proposal.section.partition(" ")
    if kind == "worker":
        return {}, ""
    if kind == "host":
        return _present_host_values(proposal, found)
    count = proposal.values.get("max_running")
    present = None
    for node, setup in zip(found.facts.values(), setups(found), strict=True):
        if count and not setup.has_limit_store:
            return {}, "it needs [cluster] store_url, with the URL of a Redis or PostgreSQL server"
        for name in patterns.matching(node.tasks, pattern):
            own = node.tasks[name].max_running
            # Never raise the task's limit, or replace one that is divided by a key.
            if own and isinstance(count, int) and (own.has_key or own.count < count):
                return {}, "it would replace the task's present max_running"
            header = f"{kind} {node.tasks[name].sections[kind]}"
            values = _section_values(setup, header)
            is_shared_with_others = values.get("shared") == "yes" and header != proposal.section
            # One new section cannot stand in for a limit that is shared under another pattern, nor for sections whose
            # values differ between these tasks or nodes. ``present`` has those of the previous task.
            if is_shared_with_others or present not in (None, values):
                return {}, "only one section applies to a task: merge it with those that you have"
            present = values
    return present or {}, ""


def _present_host_values(proposal: Proposal, found: Deployment) -> tuple[dict[str, str], str]:
    """Like ``_present_values``, for a host."""
    name, _ = split_host(proposal.section.removeprefix("host "))
    present: dict[str, str] = {}
    for setup in setups(found):
        for header in {each.rpartition(".")[0] for each in setup.task_settings if each.startswith("host ")}:
            if header == proposal.section:
                present = _section_values(setup, header)
            elif patterns.matches(name, split_host(header.removeprefix("host "))[0]):
                return {}, f"only one section applies to a host: merge it with [{one_line(header)}]"
    count = proposal.values.get("max_running")
    if isinstance(count, int) and 0 < int(present.get("max_running", 0)) < count:
        return {}, "it would raise the host's present max_running"
    return present, ""


def _section_values(setup: Setup, header: str) -> dict[str, str]:
    # Split each "SECTION.key" at its last dot, because a section's pattern may have dots. [::2] leaves out that dot.
    settings = {name.rpartition(".")[::2]: value for name, value in setup.task_settings.items()}
    return {key: value for (section, key), value in settings.items() if section == header}


def command_line(setup: Setup, proposals: Sequence[Proposal], path: str) -> str:
    """Return a worker's command with the file, and without the flags and variables that would override it."""
    section = _worker_section(setup)
    rows = [ROW_BY_NAME["worker", key] for each in proposals if each.section == section for key in each.values]
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for row in rows:
        parser.add_argument(*row.flags)
    parser.add_argument("-C", "--config", action="append")
    given, kept = parser.parse_known_args(setup.arguments)
    # This is how a systemd service starts its worker. It takes the file as a drop-in, so its command stays the same.
    if kept == ["worker"] and given.config and Path(given.config[-1]).parent == SERVICE_DIRECTORY:
        return _service_commands(Path(given.config[-1]), path)
    files = [word for file in (*(given.config or setup.default_files), path) for word in ("-C", file)]
    unset = [word for row in rows if row.variable in setup.variables for word in ("env", "-u", row.variable)]
    return shlex.join([*unset, "greenworker", *kept, *files])


def _service_commands(ini_file: Path, path: str) -> str:
    """Return the commands that add the file to a systemd service. Its name puts it after the doctor's earlier files."""
    drop_in = f"{ini_file}{OWN_DROP_INS}/doctor-{time.strftime('%Y%m%d-%H%M%S')}.ini"
    install = shlex.join(["sudo", "install", "-D", "-m", "644", path, drop_in])
    return f"{install} && {shlex.join(['sudo', 'systemctl', 'reload', f'greenworker@{ini_file.stem}'])}"
