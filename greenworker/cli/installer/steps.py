"""The steps that change the machine: writing a service's files, checking and starting it, and removing it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from greenworker.cli.installer import files, processes, texts
from greenworker.cli.installer.files import ServiceFile
from greenworker.cli.installer.plan import ServicePlan
from greenworker.cli.output import print_stderr
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, EXIT_UNAVAILABLE, GreenworkerError
from greenworker.settings.state import SERVICES_STATE


def undo_for(plan: ServicePlan, changed: Sequence[ServiceFile]) -> Callable[[], None]:
    """Return a function that puts the files back as they are now."""
    return partial(_undo, plan, changed, {file.path: files.present_text(file.path) for file in changed})


def write_and_check(plan: ServicePlan, changed: Sequence[ServiceFile], undo: Callable[[], None], timeout: float) -> str:
    """Write the files, and return what check-config says. If that fails, undo it and raise GreenworkerError."""
    for file in changed:
        files.write(file, plan)
    files.let_service_read_settings(plan)
    try:
        summary = _check(plan, timeout)
    except GreenworkerError:
        undo()
        raise
    for file in changed:
        print(f"Wrote {file.path}", flush=True)
    return summary


def _check(plan: ServicePlan, timeout: float) -> str:
    command = [*texts.program(), "check-config", "--import", "-C", str(plan.ini_file)]
    checked = processes.run_as_service(plan, command, {}, timeout)
    if checked.returncode == 0:
        return checked.stdout
    advice = "The service is unchanged. Correct that, and run this command again."
    if checked.returncode == EXIT_SOFTWARE:  # the project's own code has raised
        advice += f" {_variables_advice(plan)}"
    error = GreenworkerError(
        f"the project does not load as the user {plan.account.pw_name}:\n\n{checked.stderr.rstrip()}\n\n{advice}"
    )
    error.exit_code = checked.returncode if checked.returncode > 1 else EXIT_SOFTWARE
    raise error


def _variables_advice(plan: ServicePlan) -> str:
    named = plan.worker.get("environment_file", str(plan.environment_file))
    advice = f"If the project needs environment variables, put them into {named}"
    dotenv = Path(plan.worker["directory"], ".env")
    return f"{advice}, or pass --environment-file .env" if dotenv.exists() and named != str(dotenv) else f"{advice}."


def _undo(plan: ServicePlan, changed: Sequence[ServiceFile], previous: dict[Path, str | None]) -> None:
    """Put the files back, except for a new environment file, which the operator may have to fill in."""
    for file in changed:
        text = previous[file.path]
        if text is not None:
            files.write(replace(file, text=text), plan)
        elif file.path != plan.environment_file:
            file.path.unlink()
    with contextlib.suppress(OSError):  # it has other files
        files.drop_in_directory(plan).rmdir()
    if plan.previous is not None:
        user = plan.previous_user or plan.previous.worker["user"]
        files.let_service_read_settings(replace(plan, sections={**plan.previous.sections, "worker": {"user": user}}))


def apply(plan: ServicePlan, changed: Sequence[ServiceFile], undo: Callable[[], None], timeout: float) -> int:
    """Have the service run with its files as they are now, and enable it unless it fails. Return the exit code."""
    unit = plan.unit_name
    processes.systemctl("daemon-reload")
    state = processes.unit_state(unit)
    has_new_unit = any(file.path.is_relative_to(files.UNIT_DIRECTORY) for file in changed)
    is_running = state.is_consuming or state.is_reloading  # systemd runs one reload after the other
    if is_running and not (has_new_unit or plan.needs_restart):
        processes.systemctl("enable", unit)
        return _reload(unit, undo, timeout)
    if is_running:
        print(f"A reload cannot apply this, so {unit} restarts, and takes no new tasks until the running ones finish.")
    return _start(plan, undo if is_running else None, timeout)


def _reload(unit: str, undo: Callable[[], None], timeout: float) -> int:
    print(f"{unit} is running already, and is reloading.", flush=True)
    try:
        processes.systemctl("reload", unit, timeout=timeout)
    except GreenworkerError as exc:
        print(f"\n{processes.journal(processes.unit_state(unit).invocation)}\n", flush=True)
        undo()  # senders read those files too, and so does the next start
        print_stderr(f"{exc}\nThe log above has the reason. The service still runs, and its earlier settings are back.")
        return EXIT_SOFTWARE
    print(f"{unit} is running with the present settings, and starts at boot.")
    return EXIT_OK


def _start(plan: ServicePlan, undo: Callable[[], None] | None, timeout: float) -> int:
    """If it fails, start it again after ``undo``, if there is one."""
    unit = plan.unit_name
    print(f"Starting {unit} as the user {plan.account.pw_name}, in {plan.worker['directory']}", flush=True)
    state = processes.restart(unit, timeout)
    if state is not None:
        print(f"\n{processes.journal(state.invocation)}\n", flush=True)
    if state is not None and state.has_exited:
        processes.stop(unit, timeout)  # or systemd would try again every five seconds
        if undo is not None:
            undo()
            processes.systemctl("daemon-reload")
            processes.systemctl("start", "--no-block", unit)
            print_stderr(f"{unit} failed to start, for the reason above. It starts again with its earlier settings.")
            return EXIT_SOFTWARE
        print_stderr(
            f"{unit} failed to start, for the reason above, and is stopped. Correct that, and run this command again. "
            f"Or remove the service with: service uninstall {plan.name}"
        )
        return EXIT_SOFTWARE
    processes.systemctl("enable", unit)
    if state is not None and state.is_consuming:
        print(f"{unit} is running, and starts at boot.")
        return EXIT_OK
    reason = "the old worker is finishing its tasks" if state is None else f"it is {state.status or 'starting'}"
    print(f"{unit} is installed and starts at boot, but takes no tasks yet, because {reason}. It keeps trying.")
    return EXIT_UNAVAILABLE


def uninstall(plan: ServicePlan, timeout: float) -> int:
    """Stop and disable the service, remove its drop-in unless it was edited, and return the exit code."""
    unit = plan.unit_name
    processes.systemctl("disable", unit)
    if not processes.stop(unit, timeout):
        print_stderr(f"{unit} is disabled, but still finishes its tasks. Run this command again afterwards.")
        return EXIT_UNAVAILABLE
    directory = files.drop_in_directory(plan)
    for path in directory / files.DROP_IN, plan.pointer_file:
        if not files.is_edited(path):
            path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # it has other settings, and is listed below
        directory.rmdir()
    processes.systemctl("daemon-reload")
    kept = (plan.ini_file, plan.environment_file, SERVICES_STATE / plan.name, directory)
    print(f"{unit} is stopped and uninstalled. These are kept:")
    print(*(f"  {path}" for path in kept if path.exists()), sep="\n")
    return EXIT_OK
