"""The settings and the command line that ``greenworker doctor --write`` proposes.

Rule: the file is added to the worker's present settings, and removes no protection. It never has ``isolation = green``
or ``begins_green``, which would outlast the code that was examined. Because only one section applies to a task, a new
section repeats the values of the one that it hides.
"""

from __future__ import annotations

import argparse
import math
import shlex
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from greenworker.base import patterns
from greenworker.cli.findings import Facts, known_to_share, may_run_green
from greenworker.cli.output import one_line
from greenworker.diagnosis.holds import LOGINS
from greenworker.diagnosis.losses import NOTABLE_SHARE, Losses
from greenworker.diagnosis.model import Finding, Row, max_running, section_for
from greenworker.isolation.placement.verdicts import Cause
from greenworker.settings.ini import OWN_DROP_INS, SERVICE_DIRECTORY
from greenworker.settings.named import AUTO, PROCESS
from greenworker.settings.table import ROW_BY_NAME

WANTED_GAIN = 4  # times the baseline; if fewer runs fit on a core, the core would be the limit
NO_CANDIDATE = "no task has so far been busy, mostly waited, and been able to run in green threads"
HEADER = "# Proposed by greenworker doctor from the runs so far. Review it, and ask the doctor again after the restart."


class Proposal(NamedTuple):
    """Without ``values``, it is only a remark. With a ``doubt``, they are written as a comment."""

    section: str
    values: Mapping[str, object]
    seen: str
    doubt: str = ""


def propose(facts: Facts, tasks: Mapping[str, Row], results: Sequence[Finding]) -> list[Proposal]:
    """Return the next step. Of several proposals for one task name's section, the first wins."""
    cures = [Proposal(*pair, each.text) for each in results for pair in each.sections.items()]
    chosen: list[Proposal] = []
    for each in *cures, *_for_tasks(facts, tasks):
        if not any(patterns.matches(each.section, earlier.section) for earlier in chosen):
            chosen.append(each)
    return [*_for_worker(facts, tasks), *sorted(chosen, key=lambda each: each.section)]


def _for_worker(facts: Facts, tasks: Mapping[str, Row]) -> Iterator[Proposal]:
    setup, *others = (node["setup"] for node in facts.values())
    baseline = setup["baseline"] * (setup["processes"] or 1)
    if setup["name"] or any(
        each[key] != setup[key] for each in others for key in ("baseline", "may_grow", "processes")
    ):
        yield Proposal("worker", {}, "The workers differ, so turn each one's concurrency into min_concurrency yourself")
        return
    waiting = [task for task in tasks.values() if task["per_core"]]
    if not (waiting and setup["may_grow"]):
        seen = "the worker's pool, -c 1 or max_tasks_per_child = 1 asks for that" if waiting else NO_CANDIDATE
        yield Proposal("worker", {}, f"The concurrency stays as it is, because {seen}")
        return
    if setup["is_fixed"] and setup.get("is_thread_safe"):
        yield Proposal("worker", {}, "The concurrency stays as it is, because it is what your service takes")
    elif setup["is_fixed"]:
        seen = f"The worker has run up to {baseline} tasks at once. It keeps that, and runs more while they go well"
        seen += f", so {baseline} is no longer an upper limit"
        if setup["is_prefork"]:
            seen += ". Tasks with isolation = process may get more children, unless you set children"
        if not setup["is_prefork"]:
            seen += ". Its green tasks are not examined, so check first that they keep no run's data in a global"
        yield Proposal("worker", {"concurrency": "auto", "min_concurrency": baseline}, seen)
    cpu = sum(task["costs"]["seconds"] / task["per_core"] for task in waiting)
    fit = sum(task["costs"]["seconds"] for task in waiting) / cpu
    processes = min(setup["cores"], baseline, math.ceil(WANTED_GAIN * baseline / fit))
    if processes > 1 and setup["processes"] is None:
        seen = f"About {fit:.0f} of the waiting tasks at once fill a core, and the worker has {setup['cores']} cores"
        yield Proposal("worker", {"processes": processes}, seen)


def _for_tasks(facts: Facts, tasks: Mapping[str, Row]) -> Iterator[Proposal]:
    for name, seen in known_to_share(facts).items():
        advice = "If other tasks read what it stores there, keep them in child processes too"
        advice += ". The doctor's report says what to change in the code"
        yield Proposal(section_for("task", name), {"isolation": PROCESS}, f"Its runs share state: {seen}. {advice}")
    may_go_green = all(node["setup"]["may_grow"] and node["setup"]["is_prefork"] for node in facts.values())
    for name, task in tasks.items():
        losses = Losses(name, facts)
        if may_go_green and _suits_auto(name, task, facts):
            yield _to_auto(losses)
        limits = [
            node["tasks"][name]["met_limit"] for node in facts.values() if node["tasks"].get(name, {}).get("tally")
        ]
        if limits and all(limits) and losses.has_failed_repeatedly and not task["max_running"]:
            count = sum(each["limit"] for each in limits)
            yield Proposal(section_for("limit", name), max_running(count), f"It has met a limit: {limits[0]['reason']}")
        if task["per_core"] and task.get("login_limit"):
            yield _more_logins(name, task["login_limit"])


def _to_auto(task: Losses) -> Proposal:
    seen = "It computes little, and no shared state was found in the runs that were examined"
    doubt = ""
    if task.share("all") >= NOTABLE_SHARE:
        doubt = f"{task.share('all'):.0%} of its runs have gone wrong: first check that more at once cannot add to that"
    return Proposal(section_for("task", task.name), {"isolation": AUTO}, seen, doubt)


def _more_logins(name: str, limit: Row) -> Proposal:
    count = max(LOGINS[limit["cause"]], 2 * limit["limit"])
    seen = f"Each worker runs only {limit['limit']} at once, because runs that {limit['host']} refused would be lost"
    doubt = f"only you know whether that server accepts {count} connections from each worker"
    return Proposal(section_for("limit", name), {"max_running": count}, seen, doubt)


def _suits_auto(name: str, task: Row, facts: Facts) -> bool:
    """Return whether the name has ``isolation = process``, and a worker says that ``auto`` would turn it green."""
    if not may_run_green(task) or task["isolation"] != PROCESS or task["suits"] != AUTO:
        return False
    outlooks = [node["tasks"].get(name, {}).get("outlook") for node in facts.values()]
    return Cause.EXAMINED in outlooks


def changes(proposals: Sequence[Proposal], facts: Facts) -> list[Proposal]:
    """Return the proposals that would change a setting. Those that cannot safely be set have a ``doubt``."""
    found = []
    for each in proposals:
        present, obstacle = _present_values(each, facts)
        is_set = all(present.get(key) == str(value) for key, value in each.values.items())
        if not is_set:
            found.append(each._replace(doubt=obstacle or each.doubt))
    return found


def as_ini(proposals: Sequence[Proposal], facts: Facts) -> str:
    """Return the file, without what is set already. What cannot safely be set is a comment."""
    lines = [HEADER]
    remarks = [each for each in proposals if not each.values]
    for each in *remarks, *changes(proposals, facts):
        present, _ = _present_values(each, facts)
        values = each.values
        obstacle = each.doubt
        mark = "# " if obstacle else ""
        header = f"{mark}[{one_line(each.section)}]"
        if header not in lines:
            lines += ["", header]
        comment = f"{each.seen}. NOT SET, because {obstacle}." if obstacle else f"{each.seen}."
        lines += [f"# {line}" for line in textwrap.wrap(one_line(comment), 110)]
        lines += [f"{mark}{key} = {value}" for key, value in values.items()]
        if kept := [f"{mark}{key} = {value}" for key, value in present.items() if key not in values]:
            lines += ["# From the section that has applied so far:", *kept]
    return "\n".join(lines) + "\n"


def _present_values(proposal: Proposal, facts: Facts) -> tuple[dict[str, str], str]:
    """Return the section that applies to a proposal's tasks at present, and any reason against replacing it."""
    kind, _, pattern = proposal.section.partition(" ")
    count = proposal.values.get("max_running")
    present = None
    for node in facts.values():
        if count and not node["setup"]["has_limit_store"]:
            return {}, "it needs [cluster] store_url, with the URL of a Redis or PostgreSQL server"
        given = [(*name.rsplit(".", 1), value) for name, value in node["setup"]["task_settings"].items()]
        for name in patterns.matching(node["tasks"], pattern):
            own = node["tasks"][name]["max_running"]
            if own and count and (own["has_key"] or own["count"] < count):
                return {}, "it would replace the task's present max_running"
            header = f"{kind} {node['tasks'][name]['sections'][kind]}"
            values = {key: value for section, key, value in given if section == header}
            if present not in (None, values) or (values.get("shared") == "yes" and header != proposal.section):
                return {}, "only one section applies to a task: merge it with those that you have"
            present = values
    return present or {}, ""


def command_line(setup: Row, proposals: Sequence[Proposal], path: str) -> str:
    """Return a worker's command with the file, and without the flags and variables that would override it."""
    rows = [ROW_BY_NAME["worker", key] for each in proposals if each.section == "worker" for key in each.values]
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for row in rows:
        parser.add_argument(*row.flags)
    parser.add_argument("-C", "--config", action="append")
    given, kept = parser.parse_known_args(setup["arguments"])
    if kept == ["worker"] and given.config and Path(given.config[-1]).parent == SERVICE_DIRECTORY:
        return _service_commands(Path(given.config[-1]), path)
    files = [word for file in (*(given.config or setup["default_files"]), path) for word in ("-C", file)]
    unset = [word for row in rows if row.variable in setup["variables"] for word in ("env", "-u", row.variable)]
    return shlex.join([*unset, "greenworker", *kept, *files])


def _service_commands(ini_file: Path, path: str) -> str:
    """Return the commands that add the file to a systemd service. Its name puts it after the doctor's earlier files."""
    drop_in = f"{ini_file}{OWN_DROP_INS}/doctor-{time.strftime('%Y%m%d-%H%M%S')}.ini"
    install = shlex.join(["sudo", "install", "-D", "-m", "644", path, drop_in])
    return f"{install} && {shlex.join(['sudo', 'systemctl', 'reload', f'greenworker@{ini_file.stem}'])}"
