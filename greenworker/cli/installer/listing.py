"""``service list``: the services of this machine, with their state, project and queues."""

from __future__ import annotations

import os
from pathlib import Path

from greenworker.cli.installer import files, processes
from greenworker.cli.installer.plan import ServicePlan
from greenworker.errors import EXIT_OK
from greenworker.settings.ini import SERVICE_DIRECTORY, read_files, read_ini

HEADINGS = ("NAME", "STATE", "DIRECTORY", "APP", "QUEUES")
DEFAULT = "(the project's)"


def list_services() -> int:
    """Print a line for each INI file in /etc/greenworker, and return the exit code. No project is imported."""
    rows = [HEADINGS, *map(_describe, sorted(SERVICE_DIRECTORY.glob("*.ini")))]
    if len(rows) == 1:
        print(f"No service is installed: there is no INI file in {SERVICE_DIRECTORY}.")
        return EXIT_OK
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())
    return EXIT_OK


def _describe(path: Path) -> tuple[str, str, str, str, str]:
    plan = ServicePlan(path.stem)
    state = _state(plan)
    if not os.access(path, os.R_OK):
        return plan.name, state, "(needs sudo)", "", ""
    documents = [read_ini(source.text or "") for source in read_files([path], {})]
    values = {(entry.section, entry.key): entry.value for each in documents for entry in each.entries}
    headers = dict.fromkeys(header for each in documents for _, header in each.sections)
    named = [values.get((each, "queues"), each.partition(" ")[2]) for each in headers if each.startswith("worker ")]
    queues = ",".join(named) or values.get(("worker", "queues"), DEFAULT)
    directory, app = values.get(("worker", "directory"), "/"), values.get(("worker", "app"), "(Django's tasks)")
    return plan.name, state, directory, app, " ".join(queues.split())


def _state(plan: ServicePlan) -> str:
    state = processes.unit_state(plan.unit_name)
    if state.active == "inactive":
        is_enabled = processes.systemctl("show", "--value", "--property=UnitFileState", plan.unit_name) == "enabled\n"
        has_drop_in = files.drop_in_directory(plan).joinpath(files.DROP_IN).exists()
        return "stopped" if is_enabled or has_drop_in else "not installed"
    if state.is_consuming:
        return "running"
    return state.active if state.is_stopped else state.status.partition(",")[0] or state.active
