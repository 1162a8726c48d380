"""``--from UNIT``: carries over what a unit of Celery's worker says. Whatever is left out gets a note."""

from __future__ import annotations

import argparse
import itertools
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.installer.plan import ServicePlan
from greenworker.cli.installer.processes import run_as_service
from greenworker.cli.installer.texts import program
from greenworker.cli.installer.unit_files import UnitFile
from greenworker.cli.order import command_first
from greenworker.errors import UsageError
from greenworker.settings import named_workers
from greenworker.settings.command_line import add_arguments, config_files, flag_values
from greenworker.settings.ini import read_ini

Values = dict[tuple[str, str], str]

# Lines that mean the same in the new unit
COPIED_KEYS = {
    "Unit": ("After", "Wants", "Requires", "RequiresMountsFor"),
    "Service": ("SupplementaryGroups", "UMask", "Nice", "CPUQuota", "MemoryHigh", "MemoryMax", "LoadCredential"),
}
# Lines that are read here, or that describe how Celery's process starts and stops
REPLACED_KEYS = re.compile(
    r"Description|Documentation|WantedBy|User|Group|WorkingDirectory|Environment(File)?|Type|PIDFile|"
    r"Exec(Start|Stop|Reload)|Restart\w*|Kill(Mode|Signal)|StartLimit\w+|RuntimeDirectory\w*|SyslogIdentifier"
)
COMMAND_VARIABLES = re.compile(r"CELERYD_\w+|CELERYBEAT_\w+|CELERY_BIN|CELERY_APP")  # from Celery's documentation
SHELL_OPERATOR = re.compile(r"\d?[<>|&;].*")
# The settings that the old and the new worker cannot share while both run
LEFT_OUT = {
    ("worker", "name"): "Left out the node name, which the old worker still uses. The new one begins with {name}.",
    ("log", "file"): "Left out the log file. Read the log with: journalctl -u greenworker@{name}",
    ("beat", "enabled"): (
        "Left out -B, because two beats would send each periodic task twice. When you stop the old unit, add "
        "'[beat]' and 'enabled = yes' to {ini_file}, and reload."
    ),
}


def add_unit(plan: ServicePlan, name: str) -> None:
    """Add the user, directory, environment and flags of a unit to ``plan``. Raise UsageError if it runs no worker."""
    unit = UnitFile(name)
    variables = unit.variables()
    if directory := unit.last("WorkingDirectory"):
        plan.worker["directory"] = directory.removeprefix("-")
    if "CELERY_APP" in variables:
        plan.worker["app"] = variables["CELERY_APP"]
    plan.group = unit.last("Group")
    if user := unit.last("User"):
        plan.worker["user"] = user
    plan.variables |= {key: value for key, value in variables.items() if not COMMAND_VARIABLES.fullmatch(key)}
    if plan.variables and (files := unit.lines("EnvironmentFile")):
        copied = " and ".join(file.removeprefix("-") for file in files)
        plan.notes.append(f"The variables of {copied} are copied. From now on, change them in {plan.environment_file}.")
    _add_unit_lines(plan, unit)
    _add_nodes(plan, _worker_arguments(plan, unit.name, unit.command(variables)))
    if plan.worker.get("user") in (None, "root", "0"):
        plan.worker.pop("user", None)
        plan.notes.append(f"{unit.name} runs as root. The new service does so only with --user root.")


def _add_unit_lines(plan: ServicePlan, unit: UnitFile) -> None:
    unknown = []
    for (section, key), values in unit.values.items():
        if key in COPIED_KEYS.get(section, ()):
            plan.unit[section] += [f"{key}={value.replace('%', '%%')}" for value in values]
        elif not REPLACED_KEYS.fullmatch(key):
            unknown.append(f"{key}=")
    if unknown:
        advice = f"If you need them, add them with: systemctl edit {plan.unit_name}"
        plan.notes.append(f"Left out these lines of {unit.name}: {', '.join(unknown)}. {advice}")


def _worker_arguments(plan: ServicePlan, unit: str, words: Sequence[str]) -> list[list[str]]:
    """Return the flags of each worker that the command starts."""
    start = next((index for index, word in enumerate(words) if Path(word).name == "celery"), len(words))
    own = list(itertools.takewhile(lambda word: not SHELL_OPERATOR.fullmatch(word), words[start + 1 :]))
    others = [word.partition("=")[0] for word in (*words[:start], *words[start + 1 + len(own) :])]  # without secrets
    command, *arguments = command_first(own) or [""]
    if command not in ("worker", "multi"):
        got = f"'celery {command}'" if command.isalpha() else f"the program {words[0] if words else 'nothing'}"
        raise UsageError(
            f"--from: expected 'celery worker' or 'celery multi' in ExecStart= of {unit}, got {got}. Name the "
            "worker's unit, or leave out --from and pass the worker's flags. For beat, add -B"
        )
    if not all(re.fullmatch(r"exec|-m|.*python[\d.]*", word) for word in others):
        plan.notes.append(f"Left out the rest of ExecStart=: {' '.join(others)}")
    if command == "worker":
        return [arguments]
    try:
        from greenworker.celery_compat.multi import node_arguments  # imported lazily: it imports Celery

        nodes = node_arguments(arguments)
    except (ImportError, LookupError, ValueError) as exc:
        raise UsageError(f"--from: cannot translate the 'celery multi' of {unit}: {exc!r}") from None
    if not nodes:
        raise UsageError(f"--from: expected 'celery multi start' with the name of a node in {unit}, got no node")
    return nodes


def _add_nodes(plan: ServicePlan, nodes: Sequence[Sequence[str]]) -> None:
    """Add the flags of one worker, or a section [worker NAME] for each of several."""
    parsed = [_parse(plan, arguments) for arguments in nodes]
    first = flag_values(parsed[0])
    for flags in parsed:
        values = flag_values(flags)
        notes = (text.format(name=plan.name, ini_file=plan.ini_file) for key, text in LEFT_OUT.items() if key in values)
        plan.notes += notes
        if len(nodes) > 1:
            _add_named_worker(plan, values, first)
    plan.add_flags(parsed[0])
    for section, key in first:
        if (section, key) in LEFT_OUT or (len(nodes) > 1 and named_workers.KEYS.get(key) == section):
            del plan.sections[section][key]


def _parse(plan: ServicePlan, arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(add_help=False, exit_on_error=False)
    add_arguments(parser)
    add_celery_flags(parser)
    try:
        flags, unknown = parser.parse_known_args(arguments)
    except argparse.ArgumentError as exc:
        raise UsageError(f"--from: cannot read the flags in ExecStart=: {exc}") from None
    if names := [word.partition("=")[0] for word in unknown if word.startswith("-")]:
        plan.notes.append(f"Left out {', '.join(names)}, for which there is no setting.")
    for module in config_files(flags):  # Celery's --config names a module
        plan.variables["CELERY_CONFIG_MODULE"] = module
    return flags


def _add_named_worker(plan: ServicePlan, values: Values, first: Values) -> None:
    node = values["worker", "name"].partition("@")[0]
    own = {key: values[section, key] for key, section in named_workers.KEYS.items() if (section, key) in values}
    plan.sections[f"worker {node}"] = {**own, "name": f"{plan.name}-{node}@%h"}
    for (section, key), text in values.items():
        if key not in own and (section, key) not in LEFT_OUT and first.get((section, key)) != text:
            plan.notes.append(f"Left out [{section}] {key} of the node {node}, because all workers share that setting.")


def add_project_queues(plan: ServicePlan, timeout: float) -> None:
    """Give each named worker the queues that Celery's would consume, and not the queue of its own name."""
    project = _project_settings(plan, timeout)
    for header, values in plan.sections.items():
        if header.startswith("worker "):
            values.setdefault("queues", project.get("queues", "celery"))


def _project_settings(plan: ServicePlan, timeout: float) -> Mapping[str, str]:
    """Return the values in [worker] that the project's own settings give, such as worker_concurrency."""
    if "app" not in plan.worker:
        raise UsageError("--from: expected -A in the unit's command, got none: add -A to this command")
    arguments = ["print-config", "--import", "-A", plan.worker["app"], "--workdir", plan.worker["directory"]]
    if "environment_file" in plan.worker:
        arguments += ["--worker-environment-file", plan.worker["environment_file"]]
    done = run_as_service(plan, [*program(), *arguments], plan.variables, timeout)
    if done.returncode:
        raise UsageError(
            f"--from: the project's own settings are needed, but it does not load:\n{done.stderr.rstrip()}"
        )
    has_chosen = "pool" in plan.worker or "isolation" in plan.sections.get("task", {})
    if "# worker_pool:" in done.stdout and not has_chosen:
        raise UsageError(
            "--from: the project's settings name a worker_pool, which greenworker needs to know before it imports the "
            "project. Add that pool to this command with -P, or for prefork, add --isolation process"
        )
    return {entry.key: entry.value for entry in read_ini(done.stdout).entries if entry.section == "worker"}
