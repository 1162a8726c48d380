"""The settings and the command line that ``greenworker doctor --write`` proposes.

Rule: the doctor measures, and the owner decides. Each setting can change an outcome, so it is written behind a ``#``,
with a comment on what the owner vouches for, and how to check it. As written, the file changes nothing.

The file is added to the worker's present settings. Because only one section applies to a task, a new section repeats
the values of the one that it hides.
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
from greenworker.control.diagnosis import consent
from greenworker.control.diagnosis.backlogs import CPU_BOUND
from greenworker.control.diagnosis.costs import MIN_SHARE, summarize_costs
from greenworker.control.diagnosis.facts import Setup
from greenworker.control.diagnosis.losses import NOTABLE_SHARE
from greenworker.control.diagnosis.model import Deployment, Finding, section_for
from greenworker.control.diagnosis.tasks import TaskSummary
from greenworker.settings.ini import OWN_DROP_INS, SERVICE_DIRECTORY
from greenworker.settings.named import GREEN, split_host
from greenworker.settings.table import ROW_BY_NAME, SettingRow

WANTED_GAIN = 4  # times the present concurrency; if fewer runs fit on a core, the core would be the limit
NO_CANDIDATE = "no busy task that may run green is known to mostly wait for something other than a limit"
WORKERS_DIFFER = (
    "The workers differ, so one file cannot set their concurrency. To let a worker run more green tasks at once, "
    "set its concurrency to what your services take, and its children to its present -c"
)
LEAVE_THREADS = (
    "Tasks that wait gain nothing in the threads pool. To run them in green threads, replace it with -P gevent "
    "--thread-safe, and raise -c to what your services can take. The migration guide lists what to check first"
)
HEADER = """\
# Proposed by greenworker doctor from the runs so far. A line that begins with # and no space is a setting that needs
# your consent. Read the comment above it, and remove the # if you vouch for that. Then ask the doctor again."""


class Proposal(NamedTuple):
    """Without ``values``, it is only a remark."""

    section: str
    values: Mapping[str, object]
    seen: str
    vouching: str = ""  # what the owner vouches for, and how to check it
    doubt: str = ""  # why the lines cannot be used as they are

    @property
    def comment(self) -> str:
        sentences = [self.seen, self.vouching, self.doubt and f"NOT SET, because {self.doubt}"]
        return " ".join(f"{each}." for each in sentences if each)


def setups(found: Deployment) -> list[Setup]:
    """Return how each worker was started, or nothing if one of them is too old to say."""
    known = [node.setup for node in found.facts.values() if node.setup is not None]
    return known if len(known) == len(found.facts) else []


def propose(found: Deployment, tasks: Sequence[TaskSummary], findings: Sequence[Finding]) -> list[Proposal]:
    """Return the next step. Of several proposals for one task name's section, the first wins."""
    if not setups(found):
        return []
    cures = [_cure(section, values, each.text) for each in findings for section, values in each.sections.items()]
    chosen: list[Proposal] = []
    for each in cures:
        if not _is_covered(each, chosen):
            chosen.append(each)
    chosen += [each for each in _for_tasks(found, tasks) if not _is_covered(each, chosen)]
    turned_green = {each.section for each in chosen if each.values.get("isolation") == GREEN}
    green = [task for task in tasks if not task.facts.in_children or section_for("task", task.name) in turned_green]
    for_workers: list[Proposal] = []
    for name in sorted({setup.name for setup in setups(found)}):
        nodes = {key: node for key, node in found.facts.items() if node.setup and node.setup.name == name}
        own = replace(found, facts=nodes)
        for_workers += _for_worker(own, [task for task in green if _setups_running(own, task.name)])
    if any(task.per_core for task in green) and any(setup.has_unshared_sessions for setup in setups(found)):
        # [worker NAME] does not take this key. It comes first, because the file repeats no header.
        for_workers.insert(sum(each.section == "worker" for each in for_workers), _share_sessions())
    return [*for_workers, *sorted(chosen, key=lambda each: each.section)]


def _is_covered(proposal: Proposal, chosen: Sequence[Proposal]) -> bool:
    return any(patterns.matches(proposal.section, earlier.section) for earlier in chosen)


def _cure(section: str, values: Mapping[str, object], seen: str) -> Proposal:
    """Turn a finding's section into a proposal. It moves a task to children, or limits the calls to a host."""
    if "isolation" in values:
        vouching = f"With this line, you vouch {consent.SEPARATE}. {consent.CHECK_SEPARATE}"
    else:
        seen += ". This limit is a cautious estimate, so write the service's own if you know it"
        vouching = f"With these lines, you vouch {consent.WAITS_FOR_HOST}"
    return Proposal(section, values, seen, vouching)


def _share_sessions() -> Proposal:
    seen = (
        "A green run keeps its connection to Django's database while it waits, so the server's connections limit the "
        "runs at once. If tasks return them between queries, a few serve all, and no run has to open a new one. Runs "
        "with an execute wrapper of your own still keep theirs, which the doctor reports after the restart"
    )
    vouching = f"With this line, you vouch {consent.SHARED_SESSIONS}"
    return Proposal("worker", {"share_database_connections": "yes"}, seen, vouching)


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
    if reason := _reason_to_stay(found, tasks):
        yield Proposal(section, {}, f"The concurrency stays as it is, because {reason}")
        return
    # A task of which ``per_core`` runs fill a core computes for 1 / per_core of its time. From that follows how many
    # runs of the present mix of tasks fill a core, and so how many processes WANTED_GAIN times the concurrency needs.
    cpu_seconds = sum(seconds / per_core for seconds, per_core in waiting)
    per_core = round(sum(seconds for seconds, _ in waiting) / cpu_seconds)
    processes = setup.processes or 1
    present = setup.baseline * processes
    has_been_full = any(each.has_been_full for each in workers)
    wanted = min(setup.cores, present, math.ceil(WANTED_GAIN * present / per_core))
    is_busy = has_been_full or _has_busy_loop(found)
    has_more_processes = is_busy and processes == 1 and wanted > 1 and not _has_full_cores(found)
    if has_more_processes:
        processes = wanted
    yield _concurrency(workers, processes, per_core)
    if has_more_processes:
        has_store = all(node.has_limit_store for node in found.vitals.values())
        yield _processes(setup, processes, per_core, has_store=has_store)


def _reason_to_stay(found: Deployment, tasks: Sequence[TaskSummary]) -> str:
    """Return why these workers should not run more of these green tasks at once, or ""."""
    if not setups(found)[0].may_grow:
        return "the worker's pool, -c 1 or max_tasks_per_child = 1 asks for that"
    if limited := next((task for task in tasks if task.facts.limiting_section), None):
        return (
            f"{limited.name} keeps its slots while its calls wait for {limited.facts.limiting_section}, and more slots "
            f"would lengthen those waits. Set max_running in [{section_for('limit', limited.name)}] too, so that it "
            "waits before it starts"
        )
    waiting = [task for task in tasks if task.per_core]
    if not waiting:
        return NO_CANDIDATE
    if any(task.facts.in_children for task in waiting):  # it turns green now, which gains nothing without slots
        return ""
    return _reason_from_traffic(found, {task.name for task in waiting})


def _reason_from_traffic(found: Deployment, names: set[str]) -> str:
    """Like ``_reason_to_stay``, for task names that are green already."""
    reports = [each for node in found.vitals.values() for each in (*node.outages.values(), *node.swallowed.values())]
    if any(names.intersection(each.tasks) and not each.is_one_of_many for each in reports):
        return "a service has lately refused calls"
    if not (any(setup.has_been_full for setup in setups(found)) or _has_busy_loop(found)):
        return "the worker has always had a free slot"
    return ""


def _has_busy_loop(found: Deployment) -> bool:
    """Return whether a worker has filled its core. It then leaves slots free, however long its backlog is."""
    return any(node.cpu >= CPU_BOUND for name, node in found.vitals.items() if name in found.facts)


def _concurrency(workers: Sequence[Setup], processes: int, per_core: int) -> Proposal:
    """Propose a number of tasks at once for that many ``processes``, with the children that go with it."""
    setup = workers[0]
    section = _worker_section(setup)
    present_processes = setup.processes or 1
    present = setup.baseline * present_processes
    fills_cores = per_core * processes
    has_been_full = any(each.has_been_full for each in workers)
    count = consent.proposed_concurrency(present if has_been_full else 0, fills_cores)
    if count <= present:
        return Proposal(section, {}, f"The concurrency stays as it is, because {present:,} at once are enough")
    values: dict[str, object] = {"concurrency": count}
    seen = f"The worker runs up to {present:,} tasks at once, and has the CPU time for about {fills_cores:,} green ones"
    if processes > present_processes:
        seen += f" in {processes} processes"
    if count > fills_cores:
        seen += ". A higher number leaves room for slower calls"
    if setup.has_autoscale:
        values["autoscale"] = ""
    if setup.children_follow_slots:
        values["children"] = present
        seen += f". Switch on children too, or the other tasks could start {count:,} child processes"
    worker_count = max(1, len(workers) // present_processes)  # each process reports by itself
    if worker_count > 1:
        seen += f". The number applies to each of the {worker_count} workers"
    vouching = f"You vouch that {consent.services_take(count * worker_count)}. {consent.CHECK_SERVICES}"
    if setup.has_django_concurrency:
        vouching += f". You also vouch {consent.DJANGO_OVERLAP}"
    elif not setup.is_prefork:
        vouching += ". A race between runs also becomes more likely"
    return Proposal(section, values, seen, vouching)


def _processes(setup: Setup, processes: int, per_core: int, *, has_store: bool) -> Proposal:
    seen = f"About {per_core:,} of the waiting tasks at once fill a core, and the worker has {setup.cores} cores"
    if not has_store:
        seen += ". If you set limits such as max_running, several processes also need [cluster] store_url to share them"
    vouching = (
        f"With this line, you vouch that the machine has the memory for {processes} workers, and {consent.SEPARATE}. "
        f"{consent.CHECK_SEPARATE}"
    )
    return Proposal(_worker_section(setup), {"processes": processes}, seen, vouching)


def _has_full_cores(found: Deployment) -> bool:
    """Return whether the runs of all task names together spend much of their time waiting for a core."""
    costs = summarize_costs(node.costs for node in found.facts.values())
    return sum(each.part("core") for each in costs) > MIN_SHARE * sum(each.seconds for each in costs)


def _for_tasks(found: Deployment, tasks: Sequence[TaskSummary]) -> Iterator[Proposal]:
    for task in tasks:
        workers = _setups_running(found, task.name)
        if task.facts.in_children and task.per_core and all(setup.may_grow for setup in workers):
            yield _to_green(task, workers)
            if not task.facts.acks_late:
                yield _to_late_acks(task)


def _to_green(task: TaskSummary, workers: Sequence[Setup]) -> Proposal:
    seen = f"It mostly waits, and one core could run about {task.per_core:,} at once"
    allowed = task.facts.allowed_at_once
    if allowed is not None and allowed < (task.per_core or 0):
        seen = f"It mostly waits, and its limit allows about {allowed:,} at once"
    if task.losses.share >= NOTABLE_SHARE:
        seen += f". But {task.losses.share:.0%} of its runs have gone wrong, so more at once may add to that"
    vouching = f"With this line, you vouch {consent.OVERLAP}"
    if any(setup.recycles_children for setup in workers):
        vouching += (
            ". It must not leak memory either, because only children are replaced after some tasks or at some size"
        )
    return Proposal(section_for("task", task.name), {"isolation": GREEN}, seen, f"{vouching}. {consent.CHECK_OVERLAP}")


def _to_late_acks(task: TaskSummary) -> Proposal:
    seen = "It is acked when it starts, so one crash or kill loses all the runs in progress, which are then many"
    vouching = f"With this line, you vouch {consent.REPEATABLE}"
    return Proposal(section_for("task", task.name), {"acks_late": "yes"}, seen, vouching)


def changes(proposals: Sequence[Proposal], found: Deployment) -> list[Proposal]:
    """Return the proposals that would change a setting, so no remarks. Those that are unsafe have a ``doubt``."""
    changing = []
    for each in proposals:
        is_set = all(_has_values(setup, each) for setup in setups(found))
        if each.values and not is_set:
            changing.append(each._replace(doubt=_doubt(each, found)))
    return changing


def as_ini(proposals: Sequence[Proposal], found: Deployment) -> str:
    """Return the file, without what is set already.

    A section's header is never a comment, so that a line which is switched on cannot end up in the section above.
    """
    lines = [HEADER]
    remarks = [each for each in proposals if not each.values]
    for each in *remarks, *changes(proposals, found):
        header = f"[{one_line(each.section)}]"
        if header not in lines:
            lines += ["", header]
        lines += [f"# {line}" for line in textwrap.wrap(one_line(each.comment), 110, break_on_hyphens=False)]
        lines += [f"#{key} = {value}".rstrip() for key, value in each.values.items()]
    return "\n".join(lines) + "\n"


def _has_values(setup: Setup, proposal: Proposal) -> bool:
    present = _section_values(setup, proposal.section)
    return all(present.get(key) == str(value) for key, value in proposal.values.items())


def _doubt(proposal: Proposal, found: Deployment) -> str:
    """Return why a proposal's lines must not be used as they are, or ""."""
    count = proposal.values.get("max_running")
    if not (proposal.section.startswith("host ") and isinstance(count, int)):
        return ""
    name, _ = split_host(proposal.section.removeprefix("host "))
    for setup in setups(found):
        headers = {each.rpartition(".")[0] for each in setup.task_settings if each.startswith("host ")}
        for header in sorted(headers):
            pattern, _ = split_host(header.removeprefix("host "))
            present = int(_section_values(setup, header).get("max_running") or 0)
            if patterns.matches(name, pattern) and 0 < present < count:
                return f"it would raise the max_running of [{one_line(header)}]"
    return ""


def _section_values(setup: Setup, header: str) -> dict[str, str]:
    # Split each "SECTION.key" at its last dot, because a section's pattern may have dots. [::2] leaves out that dot.
    settings = {name.rpartition(".")[::2]: value for name, value in setup.task_settings.items()}
    return {key: value for (section, key), value in settings.items() if section == header}


def _proposed_rows(setup: Setup, proposals: Sequence[Proposal]) -> list[SettingRow]:
    section = _worker_section(setup)
    return [ROW_BY_NAME["worker", key] for each in proposals if each.section == section for key in each.values]


def _split_arguments(setup: Setup, rows: Sequence[SettingRow]) -> tuple[argparse.Namespace, list[str]]:
    """Return the values that a worker's command line has for these rows and for its files, and its other words."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for row in rows:
        parser.add_argument(*row.flags, dest=row.key)
    parser.add_argument("-C", "--config", action="append")
    return parser.parse_known_args(setup.arguments)


def overriding(setup: Setup, proposals: Sequence[Proposal]) -> Iterator[str]:
    """Yield the flags and variables of a worker that would override the file, which ``command_line`` leaves out."""
    rows = _proposed_rows(setup, proposals)
    given, _ = _split_arguments(setup, rows)
    for row in rows:
        if (value := getattr(given, row.key)) is not None:
            yield f"{row.flags[0]} {value}"
        if row.variable in setup.variables:
            yield row.variable


def command_line(setup: Setup, proposals: Sequence[Proposal], path: str) -> str:
    """Return a worker's command with the file, and without the flags and variables that would override it."""
    rows = _proposed_rows(setup, proposals)
    given, kept = _split_arguments(setup, rows)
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
