"""``greenworker service``: installs a project's worker as a systemd service, or removes the service again."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from greenworker.base.units import MINUTE, format_duration
from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.installer import celery_unit, files, processes, texts
from greenworker.cli.installer.files import ServiceFile
from greenworker.cli.installer.plan import STATE_DIRECTORY, ServicePlan, absolute
from greenworker.cli.output import print_stderr
from greenworker.cli.values import duration
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, EXIT_UNAVAILABLE, GreenworkerError, SettingsError, UsageError
from greenworker.settings.command_line import add_arguments, config_files, flag_values
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import CONFIG_VARIABLE, read_file, read_files
from greenworker.settings.sources import from_overrides

SUMMARY = "Install a project's worker as a systemd service, or uninstall it."
DESCRIPTION = """\
Run "service install NAME" with sudo in the project's directory, and add the worker's flags. It installs the service
greenworker@NAME, starts it, and enables it at boot. The service uses this virtual environment and this directory, and
runs as the directory's owner. The flags go into /etc/greenworker/NAME.ini, which other commands read with -C NAME.

A second run replaces only the files that nobody has edited. Without flags, it keeps the settings as they are. It
restarts a running service only if a file has changed.

"service uninstall NAME" stops and removes the service. It keeps the settings and the state."""
EPILOG = """\
exit codes:
   0  the worker takes tasks
  64  usage error
  69  the service is installed, but does not take tasks yet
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
    parser.usage = "%(prog)s install NAME [-A APP] [OPTIONS]\n       %(prog)s uninstall NAME"
    parser.add_argument("action", choices=("install", "uninstall"), help="what to do")
    parser.add_argument("name", metavar="NAME", help="the name of the service, such as shop")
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
    if not NAME.fullmatch(namespace.name):
        raise UsageError(f"NAME: expected letters, digits, - and _, such as shop, got {namespace.name!r}")
    if problems := [problem for value in from_overrides(flag_values(namespace)) if (problem := value.convert()[1])]:
        raise SettingsError([str(problem) for problem in problems])
    if not namespace.dry_run:
        processes.require_root_and_systemd()
    os.umask(0o022)  # the service must be able to enter the new directories, whatever root's umask is
    if namespace.action == "uninstall":
        return _uninstall(ServicePlan(namespace.name), namespace)
    plan = _plan(namespace)
    to_write = _choose_files(plan, keeps_settings=not _has_options(namespace))
    for note in dict.fromkeys(plan.notes):
        print_stderr(f"Note: {note}")
    if namespace.dry_run:
        for file in to_write:
            print(f"==> {file.path} <==\n{file.shown or file.text}")
        return EXIT_OK
    changed = [file for file in to_write if files.present_text(file.path) != file.text]
    summary = _write_and_check(plan, changed, namespace.wait)
    code = _start(plan, namespace.wait, has_changed=bool(changed))
    if code != EXIT_SOFTWARE:
        _print_next_steps(plan, summary, namespace.unit)
    return code


def _has_options(namespace: argparse.Namespace) -> bool:
    """Return whether the command line says anything about the service besides its name."""
    others = namespace.unit, namespace.uid, namespace.gid, namespace.workdir, namespace.umask, namespace.loader
    return bool(flag_values(namespace) or config_files(namespace) or any(others))


def _plan(namespace: argparse.Namespace) -> ServicePlan:
    plan = ServicePlan(namespace.name)
    if namespace.unit is not None:
        celery_unit.add_unit(plan, namespace.unit)
    plan.add_environment(os.environ)
    plan.add_files(read_files(config_files(namespace), {}))
    plan.add_flags(namespace)
    if files.is_edited(plan.ini_file) or (plan.ini_file.exists() and not _has_options(namespace)):
        return _with_present_settings(plan)
    plan.choose_user()
    if namespace.unit is not None:
        celery_unit.run_like_prefork(plan, namespace.wait)
    plan.add_defaults()
    return plan


def _with_present_settings(plan: ServicePlan) -> ServicePlan:
    """Return the plan with the settings of the INI file that stays, so that the unit agrees with that."""
    present = replace(plan, sections={"worker": {}})
    present.add_files(read_files([plan.ini_file], {}))
    if missing := [key for key in ("directory", "user") if key not in present.worker]:
        plan.choose_user()
        lines = "".join(f"\n  {key} = {plan.worker[key]}" for key in missing)
        raise UsageError(
            f"{plan.ini_file} exists and is never replaced, but it does not say enough for a service. Move it away, "
            f"or add this to its section [worker], and run this command again:{lines}"
        )
    return present


def _choose_files(plan: ServicePlan, *, keeps_settings: bool) -> list[ServiceFile]:
    """Return the files that may be written, and add a note on each that has to stay although it should change."""
    template, *own = files.files_of(plan)
    chosen = []
    for file in template, *own:
        if keeps_settings and file is not template and file.path.exists():
            continue
        if not files.is_edited(file.path):
            chosen.append(file)
        elif file is template and files.present_text(file.path) != file.text:
            plan.notes.append(
                f"Kept {file.path}, which is not the unit of this version, and may forbid what your tasks need. To "
                "replace it for all services, delete it and run this command again."
            )
        elif file.path == plan.environment_file:
            present = read_variables(read_file(file.path)).values
            if names := [name for name, value in plan.variables.items() if present.get(name) != value]:
                plan.notes.append(
                    f"Kept {file.path}, because it has been edited. Set {', '.join(names)} there yourself."
                )
        elif file is not template:
            plan.notes.append(f"Kept {file.path}, because it has been edited. Your flags do not change it.")
    return chosen


def _write_and_check(plan: ServicePlan, to_write: Sequence[ServiceFile], timeout: float) -> str:
    """Write the files, and return what check-config says. If the project does not load, put replaced files back."""
    previous = [replace(file, text=text) for file in to_write if (text := files.present_text(file.path)) is not None]
    was_running = not processes.unit_state(plan.unit_name).is_stopped
    for file in to_write:
        files.write(file, plan)
        print(f"Wrote {file.path}", flush=True)
    checked = processes.run_as_service(plan, ["check-config", "--import", "-C", str(plan.ini_file)], {}, timeout)
    if checked.returncode == 0:
        return checked.stdout
    advice = _failure_advice(plan)
    if was_running:
        for file in previous:
            files.write(file, plan)
        advice = "The running service and its files are as they were before."
    error = GreenworkerError(
        f"the project does not load as the user {plan.account.pw_name}:\n\n{checked.stderr.rstrip()}\n\n{advice}"
    )
    error.exit_code = checked.returncode if checked.returncode > 1 else EXIT_SOFTWARE
    raise error


def _failure_advice(plan: ServicePlan) -> str:
    advice = "Correct that, and run this command again."
    named = plan.worker.get("environment_file", plan.environment_file)
    advice += f" If the project needs environment variables, put them into {named}"
    dotenv = Path(plan.worker["directory"], ".env")
    return f"{advice}, or pass --environment-file .env" if dotenv.exists() and named != str(dotenv) else f"{advice}."


def _start(plan: ServicePlan, timeout: float, *, has_changed: bool) -> int:
    """Start the service, and enable it unless it fails. Print what it has logged."""
    unit = plan.unit_name
    processes.systemctl("daemon-reload")
    if not has_changed and processes.unit_state(unit).is_consuming:
        processes.systemctl("enable", unit)
        print(f"{unit} is running already, and starts at boot. No file has changed, so it was not restarted.")
        return EXIT_OK
    print(f"Starting {unit} as the user {plan.account.pw_name}, in {plan.worker['directory']}", flush=True)
    state = processes.restart(unit, timeout)
    if state is not None:
        print(f"\n{processes.journal(state.invocation)}\n", flush=True)
    if state is not None and state.has_exited:
        processes.stop(unit, timeout)  # or systemd would try again every five seconds
        print_stderr(f"{unit} failed to start, for the reason above. {_failure_advice(plan)}")
        return EXIT_SOFTWARE
    processes.systemctl("enable", unit)
    if state is not None and state.is_consuming:
        print(f"{unit} is running, and starts at boot.")
        return EXIT_OK
    reason = "the old worker is finishing its tasks" if state is None else f"it is {state.status or 'starting'}"
    print(f"{unit} is installed and starts at boot, but takes no tasks yet, because {reason}. It keeps trying.")
    return EXIT_UNAVAILABLE


def _print_next_steps(plan: ServicePlan, summary: str, old_unit: str | None) -> None:
    steps = {
        "Show its state": f"systemctl status {plan.unit_name}",
        "Follow its log": f"sudo journalctl -fu {plan.unit_name}",
        "Change its settings": f"sudoedit {plan.ini_file}",
        "Load new code or settings": f"sudo systemctl reload {plan.unit_name}",
        "Check it, and get advice": f"sudo {shlex.join(texts.program())} doctor -C {plan.name}",
    }
    if old_unit is not None:
        steps["Stop Celery's worker"] = f"sudo systemctl disable --now {shlex.quote(Path(old_unit).name)}"
    print("", *(f"  {purpose + ':':<28}{command}" for purpose, command in steps.items()), sep="\n")
    if re.search(rf"broker +sqlite:/+{STATE_DIRECTORY}", summary):
        print(
            "\nThe service has an embedded broker of its own. Programs that send tasks find it only if they run with\n"
            f"{CONFIG_VARIABLE}={plan.ini_file}, as {plan.account.pw_name} or as a member of [broker] file_group."
        )


def _uninstall(plan: ServicePlan, namespace: argparse.Namespace) -> int:
    drop_in = files.drop_in_path(plan)
    if not drop_in.exists():
        raise UsageError(f"expected a service that this command has installed, but there is no {drop_in}")
    if namespace.dry_run:
        print(f"This would stop and disable {plan.unit_name}, and remove {drop_in} unless it has been edited.")
        return EXIT_OK
    processes.systemctl("disable", plan.unit_name)
    if not processes.stop(plan.unit_name, namespace.wait):
        print_stderr(f"{plan.unit_name} is disabled, but still finishes its tasks. Run this command again afterwards.")
        return EXIT_UNAVAILABLE
    if not files.is_edited(drop_in):
        drop_in.unlink()
    with contextlib.suppress(OSError):  # it has the operator's files, and is listed below
        drop_in.parent.rmdir()
    processes.systemctl("daemon-reload")
    kept = (plan.ini_file, plan.environment_file, STATE_DIRECTORY / plan.name, drop_in.parent)
    print(f"{plan.unit_name} is stopped and uninstalled. These are kept:")
    print(*(f"  {path}" for path in kept if path.exists()), sep="\n")
    return EXIT_OK
