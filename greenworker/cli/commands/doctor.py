"""``greenworker doctor``: collects what is known about a deployment, and applies the rules in ``diagnosis``."""

from __future__ import annotations

import argparse
import getpass
import os
import shlex
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from greenworker.app.app import App
from greenworker.app.remote.survey import (
    Survey,
    ask_some,
    count_other_queues,
    find_other_queues,
    impatient_driver,
    reply_timeout,
)
from greenworker.app.remote.vitals import collect_vitals
from greenworker.app.services import connection_options, store_driver
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.drivers import make_driver
from greenworker.broker.health import ServerHealth
from greenworker.cli import deployment, doctor_report, next_step
from greenworker.cli.installer.trial import run_trial
from greenworker.cli.next_step import Proposal
from greenworker.cli.output import one_line
from greenworker.cli.project import client_app, default_queue_warnings
from greenworker.cli.remote import print_json
from greenworker.cli.section_warnings import unmatched_sections
from greenworker.cli.senders import check_senders, without_trial
from greenworker.cli.terminal import Console
from greenworker.control.checkup import mask_arguments
from greenworker.control.diagnosis.facts import Setup
from greenworker.control.diagnosis.holds import NEXT_FILE, with_new_file
from greenworker.control.diagnosis.model import LEVELS, OK, PROBLEM, UNKNOWN, WARNING, Deployment, Finding, listing
from greenworker.control.diagnosis.rules import all_clears, check_deployment
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.control.diagnosis.wire import read
from greenworker.errors import EXIT_OK, EXIT_UNAVAILABLE, BrokerError, ResultsError, StateFolderError, UsageError
from greenworker.settings.command_line import config_files
from greenworker.settings.secrets import MASK, mask, mask_url
from greenworker.settings.table import ROWS
from greenworker.settings.urls import broker_of
from greenworker.worker.beat.report import schedule_report

SUMMARY = "Check the broker, the result backend and the workers, and suggest fixes."
EXIT_PROBLEM = 1
PROBE_ID = "00000000-0000-0000-0000-000000000000"  # a task id that has no result; some backends accept only UUIDs

DESCRIPTION = """\
Check the broker, the result backend, the queues, the schedule and the workers, and name the fix for each finding. Also
list which tasks mostly wait or compute, the isolation that suits each, and where their time goes. This changes
nothing in the deployment. With --write, it proposes the next step in a new file. Each setting there is behind a #,
below a comment on what you would vouch for."""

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
    parser.add_argument("--trial-for", metavar="INVOCATION", help=argparse.SUPPRESS)  # for service install
    deployment.add_flags(parser)


def run(namespace: argparse.Namespace) -> int:
    """Run the checks, and print the findings with the worst last, where a terminal shows them."""
    environ = dict(os.environ)  # the project's import may change it
    app = client_app("doctor", namespace, always_import=True)
    flags = _own_flags(namespace)
    found, findings = _diagnose(app, namespace)
    findings = [_for_report(each, flags) for each in findings]
    findings += check_senders(app.settings, found.nodes, environ, namespace.timeout)
    if namespace.trial_for is None:
        findings = list(map(without_trial, findings))
    else:
        findings += run_trial(app, findings, list(found.facts), namespace.trial_for, environ)
    findings.sort(key=lambda finding: LEVELS.index(finding.level))
    tasks = summarize_tasks(found)
    proposals = next_step.propose(found, tasks, findings)
    changes = next_step.changes(proposals, found)
    should_write = namespace.write is not None and found.broker is not None
    commands = _write(namespace.write, proposals, found) if should_write else []
    if namespace.json:
        rows = [asdict(finding) for finding in findings]
        by_name = {task.name: task.as_json() for task in tasks}
        print_json({"findings": rows, "tasks": by_name, "commands": commands})
    else:
        write_command = None
        if changes and not commands:
            write_command = with_new_file(f"greenworker doctor{flags} --write {NEXT_FILE}")
        doctor_report.print_gain(found, tasks, write_command)
        doctor_report.print_tasks(found, tasks)
        doctor_report.print_time(tasks, flags)
        doctor_report.print_findings(findings)
        if commands:
            _print_restart(namespace.write, commands, next_step.setups(found), proposals)
            if any(each.seen == next_step.WORKERS_DIFFER for each in proposals):
                Console().print(f"{next_step.WORKERS_DIFFER}.")
        elif should_write:
            _print_why_nothing_is_written(proposals)
    if found.broker is None:
        return EXIT_UNAVAILABLE
    return EXIT_PROBLEM if findings[-1].level == PROBLEM else EXIT_OK


def _diagnose(app: App, namespace: argparse.Namespace) -> tuple[Deployment, list[Finding]]:
    """Return the deployment, and the findings of the rules together with those on what could not be reached."""
    try:
        survey = deployment.take_survey(app, namespace)
        found = _ask_deployment(app, survey, reply_timeout(namespace.timeout))
        findings = list(_check_replies(app, survey, found, namespace.timeout))
    except (BrokerError, StateFolderError) as exc:
        first = "the broker is running, so correct that" if isinstance(exc, LoginRefusedError) else "start the broker"
        found = Deployment(time.time())
        findings = [Finding(PROBLEM, "broker", str(exc), f"{first}, or name the right one with -A, -C or -b")]
    backend = _ask_backend(app, namespace.timeout)
    if isinstance(backend, ServerHealth):
        found = replace(found, backend=backend, backend_url=mask_url(str(app.settings.results.url)))
    else:
        findings.append(backend)
    findings += _ask_store(app, namespace.timeout)
    findings += check_deployment(found)
    if found.broker is not None:
        findings += all_clears(found, findings)
    return found, [*findings, *_check_settings(app, found)]


def _ask_deployment(app: App, survey: Survey, timeout: float) -> Deployment:
    ours = [name for name, node in survey.nodes.items() if node.clock_offset is not None]
    replies = ask_some(app.control, "deployment_facts", {}, ours, timeout)
    offsets = {"the broker": survey.broker.clock_offset} | {name: survey.nodes[name].clock_offset for name in ours}
    answers = {
        **collect_vitals(app.control, app.settings, survey, timeout),
        "facts": {name: reply for name, reply in replies.items() if "error" not in reply},
        "queues": [{**asdict(queue), "oldest_age": queue.oldest} for queue in survey.queues],
        "unknown_queues": count_other_queues(app, find_other_queues(app, survey)),
        "breakers": [asdict(breaker) for breaker in survey.breakers],
        "paused_tasks": [asdict(each) for each in survey.paused_tasks],
        "schedule": {} if survey.broker.alarms else schedule_report(app),
    }
    found = read(Deployment, answers)
    return replace(
        found,
        time=time.time(),
        broker=survey.broker,
        broker_url=mask(app.settings.broker.url),
        nodes={name: node.queues for name, node in survey.nodes.items()},
        errors=[group for node in found.facts.values() for group in node.failures],
        max_running=survey.max_running,
        strays=impatient_driver(app.settings).find_strays([queue.name for queue in survey.queues]),
        clock_offsets={name: offset for name, offset in offsets.items() if offset is not None},
    )


def _check_replies(app: App, survey: Survey, found: Deployment, timeout: float) -> Iterator[Finding]:
    if survey.nodes:
        yield Finding(OK, "workers", f"{len(survey.nodes)} replied: {listing(survey.nodes)}")
    elif survey.broker.alarms or not survey.broker.has_broadcasts:
        yield Finding(UNKNOWN, "workers", deployment.no_workers(app, survey, timeout))
    else:
        fix = (
            "start a worker, or raise --timeout if the workers are busy. Give the doctor the workers' -A and -C, whose "
            "settings may say how to reach them. A worker that only answers 'greenworker inspect ping' is blocked by a "
            "task, which its log names"
        )
        yield Finding(PROBLEM, "workers", deployment.no_workers(app, survey, timeout), fix)
    if others := survey.nodes.keys() - found.facts.keys():
        text = f"Not checked, because they run Celery or are too busy: {listing(others)}"
        yield Finding(UNKNOWN, "workers", text)
    yield Finding(OK, "scope", deployment.describe_scope(survey))


def _ask_backend(app: App, timeout: float) -> ServerHealth | Finding:
    """Return the backend's health, or a finding if there is nothing for the rules to check."""
    if not deployment.has_backend(app):
        return Finding(OK, "backend", "These settings name no result backend, so none was checked")
    url = mask_url(str(app.settings.results.url))
    try:
        health = deployment.call_backend(lambda: _probe_backend(app), timeout)
    except ResultsError as exc:
        fix = "start it, or correct [results] url (result_backend in a Celery project)"
        return Finding(PROBLEM, "backend", f"{url} cannot be read: {exc}", fix)
    return health or Finding(OK, "backend", f"{url} answers")


def _ask_store(app: App, timeout: float) -> Iterator[Finding]:
    """Report a ``store_url`` that does not answer. Whatever needs a shared limit waits meanwhile."""
    url = app.settings.cluster.store_url
    if url and broker_of(app.settings.broker.url[0]).driver in {"amqp", "kombu"}:  # the others keep the limits
        try:
            store_driver(app.settings, url, connect_timeout=reply_timeout(timeout)).health()
        except BrokerError as exc:
            text = f"{mask_url(url)} cannot be read, so tasks and calls that have a shared limit may wait: {exc}"
            yield Finding(PROBLEM, "store", text, "start it, or correct [cluster] store_url")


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


def _check_settings(app: App, found: Deployment) -> list[Finding]:
    """Report the warnings about this command's settings, and about those that the workers run with."""
    warnings: list[tuple[str, str]] = [*app.settings.warnings, *default_queue_warnings(app)]
    if app.tasks.own_count():  # without -A, it knows no task names
        warnings += [(text, "correct the section's name, or remove it") for text in unmatched_sections(app)]
    for node in found.facts.values():
        warnings += [(text, fix) for text, fix in node.settings_warnings]
    return [Finding(WARNING, "settings", text, fix) for text, fix in dict.fromkeys(warnings)]


def _own_flags(namespace: argparse.Namespace) -> str:
    """Return the flags with which another command reaches the same deployment, each after a space."""
    given = [
        (row.flags[0], getattr(namespace, f"{row.section}.{row.key}", None)) for row in ROWS if row.key != "queues"
    ]
    given += [("-C", file) for file in config_files(namespace)]
    given += [("--workdir", namespace.workdir), ("--loader", namespace.loader)]
    words = [word for flag, value in given if value is not None for word in (flag, value)]
    return "".join(f" {shlex.quote(word)}" for word in mask_arguments(words))


def _for_report(finding: Finding, flags: str) -> Finding:
    """Add ``flags`` to the commands that it advises. A task's own failures do not change the exit code."""

    def with_flags(text: str) -> str:
        return doctor_report.ADVISED_COMMAND.sub(lambda command: command[0] + flags, text)

    level = WARNING if finding.check == "failures" else finding.level
    return replace(finding, level=level, text=with_flags(finding.text), fix=with_flags(with_new_file(finding.fix)))


def _write(path: Path, proposals: Sequence[Proposal], found: Deployment) -> list[str]:
    """Create the file if there is a setting to change, and return the commands that apply it."""
    setups = next_step.setups(found)
    if not setups:
        got = "an older one's: upgrade it" if found.facts else "none: start a worker, or raise --timeout"
        raise UsageError(f"--write: expected replies from workers of this version, got {got}")
    if not next_step.changes(proposals, found):
        return []
    text = next_step.as_ini(proposals, found)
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
    return sorted({next_step.command_line(setup, proposals, str(path)) for setup in setups})


def _print_restart(path: Path, commands: Sequence[str], setups: Sequence[Setup], proposals: Sequence[Proposal]) -> None:
    print(f"\nWrote {path}. Its settings are behind a #. Read their comments, and switch on those that you vouch for.")
    left_out = {each for setup in setups for each in next_step.overriding(setup, proposals)}
    overriding = one_line(" and ".join(sorted(left_out)))
    if all("systemctl" in each for each in commands):
        print("Then add the file to the service with:")
    elif overriding:
        print(f"If you switch on nothing in [worker], keep {overriding}, and restart the worker with:")
        for command in sorted({next_step.command_line(setup, (), str(path)) for setup in setups}):
            print(one_line(command))
        print(f"If you do, {overriding} would override the file, so restart it in its usual directory with:")
    else:
        print("Then restart the worker in its usual directory with:")
    print("\n".join(map(one_line, commands)))
    if any(MASK in each for each in commands):
        print(f"Put your secret in the place of {MASK}.")


def _print_why_nothing_is_written(proposals: Sequence[Proposal]) -> None:
    remarks = [f"{each.seen}." for each in proposals if not each.values]
    Console().print("", "There is no setting to propose, so no file was written.", *remarks)
