"""``greenworker doctor``: checks a deployment, and names the fix for each finding."""

from __future__ import annotations

import argparse
import getpass
import heapq
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from greenworker.app.app import App
from greenworker.app.remote.survey import Survey, ask_some, impatient_driver, reply_timeout
from greenworker.app.remote.vitals import collect_vitals
from greenworker.app.services import connection_options
from greenworker.beat.report import schedule_report
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.drivers import make_driver
from greenworker.broker.health import ServerHealth
from greenworker.cli import deployment, findings, next_step
from greenworker.cli.findings import Facts
from greenworker.cli.output import one_line
from greenworker.cli.project import client_app, default_queue_warnings
from greenworker.cli.remote import print_json
from greenworker.cli.replies import verdict_table
from greenworker.cli.section_warnings import unmatched_sections
from greenworker.cli.terminal import Console, Group, Table, Text, multiline
from greenworker.control.checkup import mask_arguments
from greenworker.diagnosis.costs import BUSY_RUNS, computes, explain, runs_per_core
from greenworker.diagnosis.errors import check_room
from greenworker.diagnosis.holds import HELD
from greenworker.diagnosis.losses import Losses, check_losses
from greenworker.diagnosis.model import LEVELS, OK, PROBLEM, UNKNOWN, WARNING, Deployment, Finding, listing
from greenworker.diagnosis.queues import NO_CONSUMER
from greenworker.diagnosis.rules import check_deployment
from greenworker.errors import EXIT_OK, EXIT_UNAVAILABLE, BrokerError, ResultsError, StateFolderError, UsageError
from greenworker.isolation.placement.profiles import EXAMINED_RUNS
from greenworker.protocol.costs import describe_tasks, sum_by_name
from greenworker.settings.command_line import config_files
from greenworker.settings.named import AUTO, GREEN, PROCESS
from greenworker.settings.secrets import MASK, mask, mask_url
from greenworker.settings.table import ROWS
from greenworker.settings.urls import broker_of

SUMMARY = "Check the broker, the result backend and the workers, and suggest fixes."
EXIT_PROBLEM = 1
PROBE_ID = "00000000-0000-0000-0000-000000000000"  # a task id that has no result; some backends accept only UUIDs
MAX_TASKS = 30  # rows
FIGURES = ("Task", "Runs", "Failed", "Retried", "Caught", "Average")
JUDGEMENT = ("Behavior", "Isolation", "Suits")
LEGEND = "Runs: started so far. Caught: succeeded despite an error. Suits: the isolation setting that fits the task."
MAX_NOT_RUN = 12
MAX_EXPLAINED = 5
STYLES = {OK: "green", UNKNOWN: "dim", WARNING: "yellow", PROBLEM: "bold red"}
ALL_CLEAR = {
    "stuck": "No hanging tasks keep others from starting",
    HELD: "No worker holds back a backlog out of caution",
    "backlog": "No consumed queue is falling behind",
    "retries": "No task keeps retrying without success",
    "memory": "No worker's memory keeps growing",
}
ADVISED_COMMAND = re.compile(r"(?<!No )\bgreenworker (beat|control|dead|doctor|inspect|migrate|queues|task|top)\b")
ON_SCHEDULE = {"schedule": "No periodic task is overdue"}

DESCRIPTION = """\
Check the broker, the result backend, the queues, the schedule and the workers, and name the fix for each finding. Also
list which tasks mostly wait, block or share state, the isolation that suits each, and where their time goes. This
changes nothing in the deployment. With --write, it proposes the settings for the next step, if any, in a new file."""

EPILOG = """\
exit codes:
   0  no problems, though there may be warnings
   1  at least one problem
  64  usage error
  69  broker unavailable
  78  invalid settings

examples:
  greenworker doctor -A shop.tasks
  greenworker doctor -A shop.tasks --write greenworker.ini
  greenworker doctor -C shop.ini --json
"""


def configure(parser: argparse.ArgumentParser) -> None:
    write_help = "write the proposed settings to a new INI file, and print the worker's command line with it"
    parser.add_argument("--write", metavar="FILE", type=lambda name: Path(name).absolute(), help=write_help)
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Run the checks, and print the findings with the worst last, where a terminal shows them."""
    app = client_app("doctor", namespace, always_import=True)
    facts: Facts = {}
    try:
        found = deployment.take_survey(app, namespace)
        facts = _ask_workers(app, found, namespace.timeout)
        results, code = list(_check_deployment(app, found, facts, namespace.timeout)), None
    except (BrokerError, StateFolderError) as exc:
        fix = "start the broker, or name the right one with -A, -C or -b"
        if isinstance(exc, LoginRefusedError):
            fix = "the broker is running, so correct that, or name the right one with -A, -C or -b"
        results, code = [Finding(PROBLEM, "broker", str(exc), fix)], EXIT_UNAVAILABLE
    results += _check_backend(app, namespace.timeout)
    results += _check_settings(app, facts)
    results += check_losses(facts, {section for each in results for section in each.sections})
    flags = _own_flags(namespace)
    results = [replace(each, text=_with_flags(each.text, flags), fix=_with_flags(each.fix, flags)) for each in results]
    results.sort(key=lambda finding: LEVELS.index(finding.level))
    tasks = findings.task_profiles(facts)
    _add_costs(tasks, facts)
    _add_losses(tasks, facts)
    not_run = findings.not_run(facts)
    can_propose = bool(facts) and all("setup" in node for node in facts.values())
    proposals = next_step.propose(facts, tasks, results) if can_propose else []
    changes = next_step.changes(proposals, facts)
    should_write = namespace.write and code is None
    if should_write and not can_propose:
        got = "an older one's: upgrade it" if facts else "none: start a worker, or raise --timeout"
        raise UsageError(f"--write: expected replies from workers of this version, got {got}")
    commands = _write(namespace.write, proposals, facts) if should_write and changes else []
    if namespace.json:
        rows = [asdict(finding) for finding in results]
        print_json({"findings": rows, "tasks": tasks, "not_run": not_run, "commands": commands})
    else:
        _print_holds(results)
        _print_gain(tasks, flags, suggests_writing=bool(changes) and not commands)
        _print_tasks(tasks, not_run)
        _print(results, tasks, flags)
        if commands:
            _print_restart(namespace.write, changes, commands)
        elif should_write:
            remarks = [f"{each.seen}." for each in proposals if not each.values]
            if any(each.kind == HELD for each in results):
                remarks = ["The fix at the top depends on what only you know, so apply it yourself if it suits."]
            Console().print("", "There is no setting to propose, so no file was written.", *remarks)
    return code or (EXIT_PROBLEM if results[-1].level == PROBLEM else EXIT_OK)


def _own_flags(namespace: argparse.Namespace) -> str:
    """Return the flags with which another command reaches the same deployment, each after a space."""
    given = [
        (row.flags[0], getattr(namespace, f"{row.section}.{row.key}", None)) for row in ROWS if row.key != "queues"
    ]
    given += [("-C", file) for file in config_files(namespace)]
    given += [("--workdir", namespace.workdir), ("--loader", namespace.loader)]
    words = [word for flag, value in given if value is not None for word in (flag, value)]
    return "".join(f" {shlex.quote(word)}" for word in mask_arguments(words))


def _with_flags(text: str, flags: str) -> str:
    return ADVISED_COMMAND.sub(lambda command: command[0] + flags, text)


def _write(path: Path, proposals: Sequence[next_step.Proposal], facts: Facts) -> list[str]:
    """Create the file, and return the workers' new command lines."""
    text = next_step.as_ini(proposals, facts)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except PermissionError:
        raise UsageError(
            f"--write: the user {getpass.getuser()} may not create {path}: choose another directory"
        ) from None
    except FileNotFoundError:
        raise UsageError(f"--write: expected a file in a directory that exists, got {path}") from None
    except OSError as exc:
        raise UsageError(f"--write: expected a new file, got {path}: {exc.strerror}. Choose another name") from None
    return sorted({next_step.command_line(node["setup"], proposals, str(path)) for node in facts.values()})


def _print_restart(path: Path, changes: Sequence[next_step.Proposal], commands: Sequence[str]) -> None:
    if all(each.doubt for each in changes):
        print(f"\nWrote {path}, in which everything is a comment. Only if you enable a setting there, restart with:")
    elif all("systemctl" in each for each in commands):
        print(f"\nWrote {path}. Review it, and add it to the service with:")
    else:
        print(f"\nWrote {path}. Review it, and restart the worker in its usual directory with:")
    print("\n".join(map(one_line, commands)))
    if any(MASK in each for each in commands):
        print(f"Put your secret in the place of {MASK}.")


def _add_losses(tasks: Mapping[str, dict[str, Any]], facts: Facts) -> None:
    """Give each task its ``caught`` errors and, if it would gain, its runs ``per_core``. Bad runs are no evidence."""
    for name, task in tasks.items():
        losses = Losses(name, facts)
        task["caught"] = losses.caught
        good_runs = task["runs"] - losses.bad["all"] - losses.for_customer
        task["watched_runs"] = task["watched_runs"] and min(task["watched_runs"], good_runs)
        if losses.sign:
            task.update(behavior="fails when green", suits=PROCESS)
        elif not good_runs and task["suits"] == GREEN:
            task["suits"] = UNKNOWN
        may_run_green = findings.may_run_green(task) and task["behavior"] != "computes"
        may_gain = task["costs"] and may_run_green and good_runs and not losses.lock
        task["per_core"] = runs_per_core(task["costs"], task.get("typical_run")) if may_gain else None


def _add_costs(tasks: Mapping[str, dict[str, Any]], facts: Facts) -> None:
    """Give each task its ``costs``, and a sentence on what it is ``limited_by``. Either may be None."""
    rows = describe_tasks(sum_by_name(node.get("costs", {}) for node in facts.values()))  # 0.6.0 has none
    by_name = {row["name"]: row for row in rows}
    in_children = {name for name, task in tasks.items() if task["in_children"] or task["isolation"] == PROCESS}
    green_rows = [row for row in rows if row["name"] not in in_children]
    for name, task in tasks.items():
        task["costs"] = by_name.get(name)
        task["ended"] = task["costs"]["runs"] if task["costs"] else 0
        task["limited_by"] = task["costs"] and explain(task["costs"], green_rows)
        if task["costs"] and task["behavior"] == "mostly waits" and not task["in_children"] and computes(task["costs"]):
            task["behavior"] = "computes and yields"
        has_only_failed = task["costs"] and task["costs"]["failed"] + task["costs"]["retried"] >= task["costs"]["runs"]
        if has_only_failed and task["isolation"] == PROCESS != task["suits"]:  # most of its code may not have run
            task.update(suits=UNKNOWN, watched_runs=0)


def _ask_workers(app: App, found: Survey, timeout: float) -> Facts:
    ours = [name for name, node in found.nodes.items() if node.clock_offset is not None]
    replies = ask_some(app.control, "deployment_facts", {}, ours, reply_timeout(timeout))
    return {name: reply for name, reply in replies.items() if "error" not in reply}


def _check_deployment(app: App, found: Survey, facts: Facts, timeout: float) -> Iterator[Finding]:
    yield from findings.check_server("broker", mask(app.settings.broker.url), found.broker)
    if found.nodes:
        yield Finding(OK, "workers", f"{len(found.nodes)} replied: {listing(found.nodes)}")
    elif found.broker.alarms or not found.broker.has_broadcasts:
        yield Finding(UNKNOWN, "workers", deployment.no_workers(app, found, timeout))
    else:
        fix = "start a worker, or raise --timeout if the workers are busy"
        yield Finding(PROBLEM, "workers", deployment.no_workers(app, found, timeout), fix)
    if others := [name for name in found.nodes if name not in facts]:
        text = f"Not checked, because they run Celery or an older version, or are too busy: {listing(others)}"
        yield Finding(UNKNOWN, "workers", text)
    yield from findings.check_consumers(found)
    yield Finding(OK, "scope", deployment.describe_scope(found))
    if text := deployment.other_queues(app, found):
        fix = "unless they are another project's, start a worker for them with -Q, or correct the sender's queue"
        yield Finding(WARNING, "queues", text, fix)
    yield from _diagnose(app, found, facts, timeout)
    yield from findings.check_strays(impatient_driver(app.settings).find_strays([each.name for each in found.queues]))
    yield from findings.check_clocks(found)
    yield from findings.check_workers(facts, found.broker)


def _check_settings(app: App, facts: Facts) -> list[Finding]:
    """Report the warnings about this command's settings, and about those that the workers run with."""
    warnings: list[tuple[str, str]] = [*app.settings.warnings, *default_queue_warnings(app)]
    if app.tasks.own_count():  # without -A, it knows no task names
        warnings += [(text, "correct the section's name, or remove it") for text in unmatched_sections(app)]
    for node in facts.values():
        warnings += [(text, fix) for text, fix in node.get("settings_warnings", ())]  # 0.7.0 has none
    return [Finding(WARNING, "settings", text, fix) for text, fix in dict.fromkeys(warnings)]


def _diagnose(app: App, found: Survey, facts: Facts, timeout: float) -> Iterator[Finding]:
    """Apply the rules that the dashboard and the metrics apply too."""
    state = Deployment(
        **collect_vitals(app.control, app.settings, found, reply_timeout(timeout)),
        broker=asdict(found.broker),
        queues=[{**asdict(queue), "oldest_age": queue.oldest} for queue in found.queues],
        nodes={name: node.queues for name, node in found.nodes.items()},
        breakers=[asdict(breaker) for breaker in found.breakers],
        paused_tasks=[asdict(each) for each in found.paused_tasks],
        max_running=found.max_running,
        errors=[group for node in facts.values() for group in node["failures"]],
        schedule={} if found.broker.alarms else schedule_report(app),
        time=time.time(),
    )
    results = [each for each in check_deployment(state) if each.kind != NO_CONSUMER]  # see check_consumers
    for each in results:  # a task's own failures do not change the exit code
        yield replace(each, level=WARNING) if each.check == "failures" else each
    if fault := state.schedule.get("fault"):
        yield Finding(UNKNOWN, "schedule", f"The periodic tasks were not checked: {fault}")
    checked = {**(ALL_CLEAR if state.vitals else {}), **(ON_SCHEDULE if "entries" in state.schedule else {})}
    reported = {each.check for each in results}
    yield from (Finding(OK, check, text) for check, text in checked.items() if check not in reported)


def _probe_backend(app: App) -> ServerHealth | None:
    """Read from the backend, and return its health if it is a Redis other than the broker."""
    url = str(app.settings.results.url)
    app.results.get(PROBE_ID)
    if broker_of(url).driver != "redis" or url in app.settings.broker.url:
        return None
    try:
        return make_driver((url,), replace(connection_options(app.settings), section="results")).health()
    except BrokerError:  # a Celery project may have its login or TLS options outside the URL
        return ServerHealth("Redis")


def _check_backend(app: App, timeout: float) -> list[Finding]:
    if not deployment.has_backend(app):
        return [Finding(OK, "backend", "Results are not stored, so there is no backend to check")]
    url = mask_url(str(app.settings.results.url))
    try:
        health = deployment.call_backend(lambda: _probe_backend(app), timeout)
    except ResultsError as exc:
        fix = "start it, or correct [results] url (result_backend in a Celery project)"
        return [Finding(PROBLEM, "backend", f"{url} cannot be read: {exc}", fix)]
    if health is None:
        return [Finding(OK, "backend", f"{url} answers")]
    return [*findings.check_server("backend", url, health), *check_room("backend", asdict(health), time.time())]


def _print_holds(results: Sequence[Finding]) -> None:
    for each in results:
        if each.kind == HELD:
            Console().print(Text(f"{each.text}.", "bold"), Group(multiline(f"Fix: {each.fix}."), indent=2), "")


def _print_gain(tasks: Mapping[str, Mapping[str, Any]], flags: str, *, suggests_writing: bool) -> None:
    console = Console()
    waiting = [_describe_gain(name, task) for name, task in tasks.items() if task["per_core"]]
    too_few = [name for name, task in tasks.items() if task["ended"] < BUSY_RUNS]
    if waiting:
        console.print(f"{len(waiting)} busy task name(s) mostly wait. One core could run this many at once:")
        console.print(Group(*waiting[:MAX_EXPLAINED], indent=2))
    elif too_few:
        console.print(
            f"It is too early to say what {listing(too_few)} would gain from green threads. That takes {BUSY_RUNS} "
            "finished runs of a task."
        )
    elif tasks:
        console.print("No task has so far both mostly waited and been able to run in green threads.")
    if suggests_writing:
        console.print(f"For the settings, run: greenworker doctor{flags} --write next.ini", soft_wrap=True)
    if tasks:
        console.print()


def _describe_gain(name: str, task: Mapping[str, Any]) -> str:
    text = f"{name}: about {task['per_core']:,}"
    if limit := task.get("login_limit"):
        return f"{text}, but only {limit['limit']} connect to {limit['host']} at once until you set its max_running"
    return text


def _print_tasks(tasks: Mapping[str, Mapping[str, Any]], not_run: Sequence[str]) -> None:
    console = Console()
    shown = dict(list(tasks.items())[:MAX_TASKS])
    if tasks:
        console.print(_task_table(shown, console.width), Text(LEGEND, "dim"))
        if len(tasks) > MAX_TASKS:
            console.print(f"These are the {MAX_TASKS} of {len(tasks)} task names with the most runs; --json has all")
        console.print()
    if placed := {name: task for name, task in shown.items() if task["isolation"] == AUTO and task.get("place")}:
        console.print(verdict_table((name, task["place"], task["place_reason"]) for name, task in placed.items()), "")
    if not_run:
        more = f" and {len(not_run) - MAX_NOT_RUN} more; --json has all" if len(not_run) > MAX_NOT_RUN else ""
        console.print(f"Not run yet, so not checked for shared state: {', '.join(not_run[:MAX_NOT_RUN])}{more}", "")


def _task_table(tasks: Mapping[str, Mapping[str, Any]], width: int) -> Table | Group:
    """In a narrow terminal, return the figures and the judgement as two tables."""
    figures = [[name, *_figures(task)] for name, task in tasks.items()]
    judgements = [[task["behavior"], task["isolation"], _describe_suits(task)] for task in tasks.values()]
    whole = _table(FIGURES + JUDGEMENT, [left + right for left, right in zip(figures, judgements, strict=True)])
    if whole.fits(width):
        return whole
    named = [[name, *judgement] for name, judgement in zip(tasks, judgements, strict=True)]
    return Group(_table(FIGURES, figures), "", _table(("Task", *JUDGEMENT), named))


def _table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    table = Table(*headers, gap=2)
    for column in table.columns:
        if column.header in FIGURES[1:]:
            column.justify = "right"
    for row in rows:
        table.add_row(*row)
    return table


def _figures(task: Mapping[str, Any]) -> list[str]:
    costs = task["costs"]  # unlike ``runtime``, they include the runs that have failed
    seconds = costs["seconds"] / costs["runs"] if costs else task["runtime"]
    counts = task["runs"], costs and costs["failed"], costs and costs["retried"], task.get("caught")
    return [*(f"{count or 0:,}" for count in counts), "" if seconds is None else f"{seconds:.3f}s"]


def _describe_suits(task: Mapping[str, Any]) -> str:
    suits: str = task["suits"]
    runs = task["watched_runs"]
    if task["shares"]:
        return f"{suits} (shares state)"
    if runs is None and suits == GREEN:
        return f"{suits} (not checked for shared state)"
    if runs is None or suits == PROCESS or task["isolation"] == AUTO:
        return suits
    if not runs:
        return f"{suits} (not checked for shared state)"
    if runs < EXAMINED_RUNS:
        return f"{suits} (being checked for shared state: {runs} of {EXAMINED_RUNS} runs)"
    return f"{suits} (no shared state in {runs:,} runs)"


def _print(results: Sequence[Finding], tasks: Mapping[str, Mapping[str, Any]], flags: str) -> None:
    console = Console()
    explained = [name for name, task in tasks.items() if task["limited_by"]]
    if explained:
        console.print(f"Where the most time goes (see greenworker top{flags}):", soft_wrap=True)
        for name in heapq.nlargest(MAX_EXPLAINED, explained, key=lambda name: tasks[name]["costs"]["seconds"]):
            line = Text(name, "bold") + Text(f": {tasks[name]['limited_by']}")
            console.print(Group(line, indent=2))
        console.print()
    level_width = max(len(each.level) for each in results)
    check_width = max(len(each.check) for each in results)
    for each in results:
        grid = Table("", "", "", gap=2)
        grid.columns[0].no_wrap = grid.columns[1].no_wrap = True
        grid.add_row(Text(each.level.ljust(level_width), STYLES[each.level]), each.check.ljust(check_width), each.text)
        console.print(grid, soft_wrap=bool(ADVISED_COMMAND.search(each.text)))  # a command must stay on one line
        if each.fix:
            text = "see the top of this report" if each.kind == HELD else each.fix
            fix = Group(multiline(f"Fix: {text}"), indent=level_width + check_width + 2 * grid.gap)
            console.print(fix, soft_wrap=bool(ADVISED_COMMAND.search(each.fix)))
    counts = Counter(each.level for each in results)
    console.print("", f"{counts[PROBLEM]} problem(s), {counts[WARNING]} warning(s)")
