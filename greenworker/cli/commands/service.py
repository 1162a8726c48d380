"""``greenworker service``: installs a project's worker as a systemd service, or removes the service again."""

from __future__ import annotations

import argparse
import copy
import os
import re
import shlex
import sys
from pathlib import Path

from greenworker.base.units import MINUTE, format_duration
from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.installer import agreement, celery_unit, files, listing, processes, steps, texts
from greenworker.cli.installer.files import ServiceFile
from greenworker.cli.installer.plan import ServicePlan, absolute
from greenworker.cli.output import print_stderr
from greenworker.cli.values import duration
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, SettingsError, UsageError
from greenworker.settings.command_line import add_arguments, config_files, flag_values
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import read_file, read_files
from greenworker.settings.sources import from_file, from_overrides
from greenworker.settings.state import SERVICES_STATE

SUMMARY = "Install a project's worker as a systemd service, list such services, or uninstall one."
DESCRIPTION = """\
Run "service install NAME" with sudo in the project's directory, and add the worker's flags. It installs the service
greenworker@NAME, starts it, and enables it at boot. The service uses this virtual environment and this directory, and
runs as the directory's owner. The flags go into /etc/greenworker/NAME.ini, which other commands read with -C NAME.
At the end, it sends a test task as the project would, and checks that the service accepts it.

A second run adds its flags to the earlier ones, and reloads the service. It never replaces an edited file.

"service uninstall NAME" stops and removes the service. It keeps the settings and the state.

"service list" shows each service's state, project and queues."""
EPILOG = """\
exit codes:
   0  the worker takes the project's tasks
  64  usage error
  69  the service is installed, but the project's tasks do not reach it yet
  70  the project or the service failed to start
  78  invalid settings

examples:
  sudo .venv/bin/greenworker service install shop -A proj -Q mail,hooks
  sudo .venv/bin/greenworker service install shop --from celery.service
  greenworker service install shop -A proj --dry-run
  sudo .venv/bin/greenworker service uninstall shop
"""

DEFAULT_WAIT = 2 * MINUTE
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


def configure(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s install NAME [-A APP] [OPTIONS]\n       %(prog)s uninstall NAME\n       %(prog)s list"
    parser.add_argument("action", choices=("install", "uninstall", "list"), help="what to do")
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="the name of the service, such as shop")
    parser.add_argument(
        "--from", dest="unit", metavar="UNIT", help="take the user, directory, environment and flags from Celery's unit"
    )
    parser.add_argument("--user", dest="uid", metavar="USER", help="run as this user instead of the directory's owner")
    parser.add_argument(
        "--environment-file",
        dest="worker.environment_file",
        metavar="FILE",
        type=absolute,
        default=argparse.SUPPRESS,
        help="read the variables from this file, such as .env, instead of /etc/greenworker/NAME.env",
    )
    parser.add_argument("--dry-run", action="store_true", help="print the files, and change nothing")
    parser.add_argument(
        "--wait",
        type=duration,
        metavar="DURATION",
        default=DEFAULT_WAIT,
        help=f"how long to wait for the worker to start or stop (default: {format_duration(DEFAULT_WAIT)})",
    )
    add_arguments(parser, shown=("worker.app",))
    add_celery_flags(parser, shown=False)


def run(namespace: argparse.Namespace) -> int:
    """Install or uninstall the service, and return the exit code."""
    if namespace.action == "list":
        processes.require_systemd()
        return listing.list_services()
    if not NAME.fullmatch(namespace.name):
        raise UsageError(f"NAME: expected letters, digits, - and _, such as shop, got {namespace.name!r}")
    _check_given_settings(namespace)
    if not namespace.dry_run:
        processes.require_systemd()
        processes.require_root()
    os.umask(0o022)  # the service must be able to enter the new directories, whatever root's umask is
    if namespace.action == "uninstall":
        return _uninstall(ServicePlan(namespace.name), namespace)
    plan = _plan(namespace)
    to_write = _choose_files(plan)
    for note in dict.fromkeys(plan.notes):
        print_stderr(f"Note: {note}")
    if namespace.dry_run:
        for file in to_write:
            print(f"==> {file.path} <==\n{file.shown or file.text}")
        return EXIT_OK
    changed = [file for file in to_write if files.present_text(file.path) != file.text]
    undo = steps.undo_for(plan, changed)
    summary = steps.write_and_check(plan, changed, undo, namespace.wait)
    code = steps.apply(plan, changed, undo, namespace.wait)
    if code == EXIT_OK:
        sys.stdout.flush()
        code = agreement.prove(plan, namespace.wait)
    if code != EXIT_SOFTWARE:
        _print_next_steps(plan, summary, namespace.unit if code == EXIT_OK else None)
    return code


def _check_given_settings(namespace: argparse.Namespace) -> None:
    """Raise SettingsError for the flags, and the lines of the files, that the service's INI file could not have."""
    values = from_overrides(flag_values(namespace))
    problems = []
    for order, file in enumerate(read_files(config_files(namespace), {})):
        file_values, file_problems = from_file(file, order)
        values += file_values
        problems += file_problems
    problems += [problem for value in values if (problem := value.convert()[1])]
    if problems:
        raise SettingsError([str(problem) for problem in sorted(problems)])


def _plan(namespace: argparse.Namespace) -> ServicePlan:
    """Put the service together: from what an earlier run has left, the old unit, the shell, the files and the flags."""
    plan = ServicePlan(namespace.name)
    if namespace.unit is not None:
        celery_unit.add_unit(plan, namespace.unit)
    plan.add_environment(os.environ)
    plan.add_files(read_files(config_files(namespace), {}))
    plan.add_flags(namespace)
    if plan.ini_file.exists():
        _add_present_files(plan)
        files.keep_extra_lines(plan)
    is_edited = files.is_edited(plan.ini_file)
    if not is_edited:
        plan.choose_user()
    _refuse_ambiguous_variables(plan)
    view = None if namespace.dry_run else agreement.ask_project(plan, namespace.wait)
    if view is not None:
        agreement.add_project(plan, view)
    if is_edited:
        return plan
    if namespace.unit is not None:
        celery_unit.add_project_queues(plan, namespace.wait)
    if not plan.ini_file.exists():
        plan.add_defaults(view.config_sections if view else (), view.config_keys if view else ())
    if view is not None and view.has_django_tasks:
        plan.add_django_concurrency(view.config_keys)
    plan.check_settings()
    return plan


def _refuse_ambiguous_variables(plan: ServicePlan) -> None:
    """Raise SettingsError if the service might read a variable differently than the project does."""
    path = Path(plan.worker.get("environment_file", plan.environment_file))
    source = read_file(path)
    found = read_variables(source)
    unreadable = [] if source.text is None else found.problems  # a missing file may be yet to be written
    problems = [f"{path}:{line}: {text}" for line, text in sorted([*unreadable, *found.ambiguous])]
    if problems and path != plan.environment_file:
        advice = f"If the project loads {path} itself, pass --environment-file {plan.environment_file} instead."
        problems[0] = f"The service is unchanged. {advice}\n{problems[0]}"
    if problems:
        raise SettingsError(problems)


def _add_present_files(plan: ServicePlan) -> None:
    """Keep the settings that no flag changes. An edited INI file stays whole, and the unit has to agree with it."""
    present = ServicePlan(plan.name)
    is_edited = files.is_edited(plan.ini_file)
    sources = read_files([plan.ini_file], {}) if is_edited else [read_file(plan.ini_file)]
    own = (each for each in sources if each.path.is_relative_to(plan.ini_file.parent))  # root trusts no base_config
    present.add_files(own)
    _require_same_project(plan, present)
    plan.previous = copy.deepcopy(present)
    plan.previous_user = files.installed_user(plan)
    if not is_edited:
        if not _has_symlink(present.worker["directory"]):  # the same place, but a deploy may switch this path
            present.worker["directory"] = absolute(Path())
        broker = present.sections.get("broker", {}).get("url")
        if plan.sections.get("broker", {}).get("url", broker) != broker:
            plan.notes.append(
                "Tasks that wait on the service's earlier broker stay there. Restart your web server afterwards, and "
                "check --result-backend, whose default depends on the broker."
            )
        present.add_sections(plan.sections)
    elif keys := _differing_keys(plan, present):
        plan.notes.append(
            f"Kept {plan.ini_file}, because it has been edited. Your flags do not change it, so set these there, and "
            f"run this command again without them: {', '.join(keys)}."
        )
    if is_edited and plan.previous_user is None:
        plan.notes.append(
            "Tasks get access to their user's files and to /tmp, unlike in a unit that was installed by hand. To "
            f"prevent that, run systemctl edit {plan.unit_name}, and add ProtectSystem=strict, ProtectHome=yes, "
            "PrivateTmp=yes and RemoveIPC=yes under [Service]."
        )
    plan.sections = present.sections
    if plan.worker.get("environment_file") == str(plan.environment_file):
        plan.variables = read_variables(read_file(plan.environment_file)).values | plan.variables


def _differing_keys(plan: ServicePlan, present: ServicePlan) -> list[str]:
    return [
        f"[{header}] {key}"
        for header, values in plan.sections.items()
        for key, value in values.items()
        if present.sections.get(header, {}).get(key) != value
    ]


def _has_symlink(path: str) -> bool:
    return os.path.realpath(path) != path


def _require_same_project(plan: ServicePlan, present: ServicePlan) -> None:
    """Raise UsageError unless the INI file that exists is for the project that is being installed."""
    if missing := [key for key in ("directory", "user") if key not in present.worker]:
        plan.choose_user()
        lines = "".join(f"\n  {key} = {plan.worker[key]}" for key in missing)
        raise UsageError(
            f"{plan.ini_file} exists and is never replaced, but it does not say enough for a service. Add this to its "
            f"section [worker], and run this command again:{lines}\n"
            "To start with new settings instead, including the broker, move the file away."
        )
    theirs = present.worker["directory"]
    ours = plan.worker.get("directory", absolute(Path()))
    if os.path.realpath(theirs) != os.path.realpath(ours):
        raise UsageError(
            f"the service {plan.name} belongs to the project in {theirs}, and not to {ours}. Choose another name, or "
            f"run this command there. If the project has moved, first change directory in {plan.ini_file}. "
            "If you deploy through a symlink, name the link there, and switch it before you run this command"
        )


def _choose_files(plan: ServicePlan) -> list[ServiceFile]:
    """Return the files that may be written, and add a note on each that has to stay although it should change."""
    chosen = []
    for file in files.files_of(plan):
        if not files.is_edited(file.path):
            chosen.append(file)
        elif file.path == plan.environment_file:
            present = read_variables(read_file(file.path)).values
            if names := ", ".join(name for name, value in plan.variables.items() if present.get(name) != value):
                plan.notes.append(f"Kept {file.path}, because it has been edited. Set {names} there yourself.")
        elif file.path.name == texts.TEMPLATE and files.present_text(file.path) != file.text:
            plan.notes.append(
                f"Kept {file.path}, which is not the unit of this version, and may forbid what your tasks need. To "
                "replace it for all services, delete it and run this command again."
            )
        elif file.path.suffix == ".conf":
            plan.notes.append(f"Kept {file.path}, because it has been edited.")
    return chosen


def _print_next_steps(plan: ServicePlan, summary: str, old_unit: str | None) -> None:
    commands = {
        "Show its state": f"systemctl status {plan.unit_name}",
        "Follow its log": f"sudo journalctl -fu {plan.unit_name}",
        "Change its settings": f"sudoedit {plan.ini_file}",
        "Load new code or settings": f"sudo systemctl reload {plan.unit_name}",
        "Check it, and get advice": f"sudo {shlex.join(texts.program())} doctor -C {plan.name}",
    }
    if old_unit is not None:
        restart = f" && sudo systemctl restart {plan.unit_name}" if plan.restart_after_old_unit else ""
        commands["Stop Celery's worker"] = f"sudo systemctl disable --now {shlex.quote(Path(old_unit).name)}{restart}"
    print("", *(f"  {purpose + ':':<28}{command}" for purpose, command in commands.items()), sep="\n")
    if re.search(rf"broker +sqlite:/+{SERVICES_STATE}", summary) and not plan.file_group:
        cure = "run this command again with its group, as in --broker-file-group www-data"
        if files.is_edited(plan.ini_file):
            cure = f"set [broker] file_group to its group in {plan.ini_file}, and run this command again"
        print(
            f"\nOnly {plan.account.pw_name} can send tasks to this service's embedded broker. If your web server runs "
            f"as another user,\n{cure}."
        )


def _uninstall(plan: ServicePlan, namespace: argparse.Namespace) -> int:
    drop_in = files.drop_in_directory(plan) / files.DROP_IN
    if not drop_in.exists():
        raise UsageError(f"expected a service that this command has installed, but there is no {drop_in}")
    if namespace.dry_run:
        print(f"This would stop and disable {plan.unit_name}, and remove {drop_in} unless it has been edited.")
        return EXIT_OK
    return steps.uninstall(plan, namespace.wait)
