"""Makes a service and its project's senders agree on the broker, and proves at the end that they do."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Sequence

from greenworker.app.own_service import find_service
from greenworker.app.project import Checkout
from greenworker.cli import senders
from greenworker.cli.installer import trial
from greenworker.cli.installer.plan import ServicePlan
from greenworker.cli.installer.processes import run_as_service, unit_state
from greenworker.cli.installer.texts import program
from greenworker.cli.output import print_stderr
from greenworker.cli.senders import SenderView
from greenworker.control.diagnosis.model import OK, UNKNOWN, Finding
from greenworker.errors import EXIT_OK, EXIT_UNAVAILABLE, GreenworkerError
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import read_file
from greenworker.settings.urls import database_path

REPLY_TIMEOUT = "3s"  # for the workers' replies to the doctor


def ask_project(plan: ServicePlan, timeout: float) -> SenderView | None:
    """Load the project as its senders do. Return None if that fails, whose cause one of the later checks reports."""
    named = plan.worker.get("environment_file")
    variables = {}
    if named in (None, str(plan.environment_file)):  # the service's user may not be able to read that file yet
        named = None
        variables = read_variables(read_file(plan.environment_file)).values | plan.variables
    arguments = senders.probe_arguments(plan.worker.get("app"), plan.worker["directory"], named)
    done = run_as_service(plan, [sys.executable, *arguments], variables, timeout)
    try:
        return senders.read_view(done)
    except GreenworkerError:
        return None


def add_project(plan: ServicePlan, view: SenderView) -> None:
    """Let the senders find the service, and let a new service read the INI file that the project names.

    One that is installed does not get that file, which could take it away from the broker where its tasks wait.
    """
    if view.config_file is not None and not plan.ini_file.exists():
        plan.worker["base_config"] = plan.inside_directory(view.config_file)
        if "broker.file_group" in view.config_keys and not plan.file_group:  # only root may give a service a group
            plan.notes.append(f"{view.config_file} has a file_group. Also pass that group as --broker-file-group.")
    if view.project_file is not None:
        first = find_service(Checkout.of(view.project_file), plan.ini_file.parent)
        if first in (None, plan.ini_file):  # the senders stay with the project's first service
            plan.project_file = plan.inside_directory(view.project_file)
    if view.waiting:
        _note_waiting_tasks(plan, view)


def _note_waiting_tasks(plan: ServicePlan, view: SenderView) -> None:
    folder = database_path(view.broker[0]).parent
    app = ["-A", plan.worker["app"]] if "app" in plan.worker else []
    command = shlex.join(["env", f"STATE_DIRECTORY={folder}", *program(), "worker", *app])
    plan.notes.append(
        f"{view.waiting:,} task(s) wait in {folder}, where the project has sent its tasks until now. To run those of "
        f"this project, start this worker for a while, as {plan.account.pw_name}: {command}"
    )


def prove(plan: ServicePlan, timeout: float) -> int:
    """Print what the doctor finds about the project's senders and their test task, and return the exit code."""
    command = [*program(), "doctor", "--json", "--timeout", REPLY_TIMEOUT, "-C", str(plan.ini_file)]
    command += ["--trial-for", unit_state(plan.unit_name).invocation]
    done = run_as_service(plan, command, {}, timeout + senders.PROBE_TIMEOUT)  # the test task has a limit of its own
    start = done.stdout.rfind('{"commands": ')  # the project may print too
    try:
        rows = json.JSONDecoder().raw_decode(done.stdout, max(start, 0))[0]["findings"]
    except (ValueError, KeyError):
        print_stderr(f"Cannot check that the project's tasks reach the service:\n{done.stderr.rstrip()}")
        return EXIT_UNAVAILABLE
    return _print_findings([Finding(row["level"], row["check"], row["text"], row["fix"]) for row in rows])


def _print_findings(findings: Sequence[Finding]) -> int:
    successes = []
    code = EXIT_OK
    for finding in findings:
        is_about_senders = finding.check in (senders.CHECK, trial.CHECK)
        if finding.check == senders.DOTENV_CHECK or (is_about_senders and finding.level == UNKNOWN):
            print_stderr(f"Note: {finding.text}: {finding.fix}")
        elif is_about_senders and finding.level == OK:
            successes.append(finding.text)
        elif is_about_senders:
            print_stderr(f"But the project's tasks may never run. {finding.text}.\nTo fix that, {finding.fix}")
            if finding.check == trial.CHECK:
                print_stderr("Then run this command again to check it. greenworker doctor sends no test task.")
            code = EXIT_UNAVAILABLE
    if code == EXIT_OK:  # beside a failure, "they name the same broker" would mislead
        for text in successes:
            print(f"{text}.", flush=True)
    return code
