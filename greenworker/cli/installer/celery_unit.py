"""``--from UNIT``: carries over what a unit of Celery's worker says. Whatever is left out gets a note."""

from __future__ import annotations

import argparse
import glob
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from greenworker.base.resources import cpu_count
from greenworker.base.units import format_duration
from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.installer.old_unit import OldUnit
from greenworker.cli.installer.old_workers import OldCommand, find_commands
from greenworker.cli.installer.plan import ServicePlan, absolute
from greenworker.cli.installer.processes import require_root, require_systemd, run_as_service
from greenworker.cli.installer.texts import program
from greenworker.cli.order import command_first
from greenworker.cli.users import find_account, find_group
from greenworker.errors import UsageError
from greenworker.settings import named_workers
from greenworker.settings.command_line import add_arguments, config_files, flag_values
from greenworker.settings.ini import read_ini
from greenworker.settings.kinds import MAX_DURATION

type Values = dict[tuple[str, str], str]
type Line = tuple[str, str, str]  # its section, key and value

SPECIFIER = re.compile(r"%[A-Za-z]")  # unlike the end of CPUQuota=150%
DEPENDENCIES = ("After", "Wants", "Requires", "RequiresMountsFor")  # systemd lets no drop-in empty these

# Lines that mean the same in the new unit
COPIED_KEYS = re.compile(
    r"After|Wants|Requires|RequiresMountsFor|SupplementaryGroups|UMask|Nice|CPUQuota|Memory(High|Max)|Limit[A-Z]+|"
    r"LoadCredential(Encrypted)?|RuntimeDirectoryMode"
)
# Lines that are read here, or that describe how Celery's process starts and stops
REPLACED_KEYS = re.compile(
    r"Description|Documentation|WantedBy|User|Group|WorkingDirectory|(Pass|Unset)?Environment(File)?|Type|PIDFile|"
    r"Exec(Start|Stop|Reload)|Restart\w*|RemainAfterExit|Kill(Mode|Signal)|StartLimit\w+|Timeout(Start|Stop)?Sec|"
    r"RuntimeDirectory(Preserve)?|SyslogIdentifier"
)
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
    require_systemd("--from asks systemd about the unit, so run it on that unit's machine")
    require_root()
    unit = OldUnit(name)
    commands, others = find_commands(unit)
    add_commands(plan, unit.name, commands)
    if others:
        plan.notes.append(f"Left out these other programs of {unit.name}, which stop with it: {', '.join(others)}.")
    group = unit.properties["Group"]
    if group and find_group(group, "Group=").gr_gid != find_account(unit.user, "User=").pw_gid:
        plan.group = plan.group or group
    if files := [path for path, _ in unit.properties["EnvironmentFiles"] if glob.glob(path)]:  # noqa: PTH207
        copied = " and ".join(files)
        plan.notes.append(f"The variables of {copied} are copied. From now on, change them in {plan.environment_file}.")
    _add_unit_lines(plan, unit)


def _add_unit_lines(plan: ServicePlan, unit: OldUnit) -> None:
    lines = _without_emptied(unit.lines())
    unknown = []
    for section, key, value in lines:
        is_literal = not SPECIFIER.search(value)  # which would mean something else in the new unit
        if COPIED_KEYS.fullmatch(key) and section in plan.unit and is_literal:
            plan.unit[section].append(f"{key}={value}")
        elif not REPLACED_KEYS.fullmatch(key):
            unknown.append(f"{key}=")
    if unknown:
        advice = f"If you need them, add them with: systemctl edit {plan.unit_name}"
        plan.notes.append(f"Left out these lines of {unit.name}: {', '.join(dict.fromkeys(unknown))}. {advice}")
    if any(key in ("TimeoutStopSec", "TimeoutSec") for _, key, _ in lines):
        plan.worker["shutdown_timeout"] = format_duration(min(unit.properties["TimeoutStopUSec"] / 1e6, MAX_DURATION))
    if names := unit.properties["RuntimeDirectory"]:
        plan.unit["Service"] += [f"RuntimeDirectory={name}" for name in names]
        plan.unit["Service"].append("RuntimeDirectoryPreserve=yes")  # the old worker may still use it
        plan.notes.append(
            f"systemd deletes /run/{names[0]} when {unit.name} stops, so restart {plan.unit_name} right afterwards. "
            "There, $RUNTIME_DIRECTORY also names the service's own directory."
        )
        plan.restart_after_old_unit = True


def _without_emptied(lines: Sequence[Line]) -> list[Line]:
    """Return the lines that are in force. An empty value, as in a drop-in, undoes the earlier lines of its key."""
    kept: list[Line] = []
    for section, key, value in lines:
        if value:
            kept.append((section, key, value))
        elif key not in DEPENDENCIES:
            kept = [each for each in kept if each[:2] != (section, key)]
    return kept


def add_commands(plan: ServicePlan, unit: str, commands: Sequence[OldCommand]) -> None:
    """Add the workers among a unit's runs of ``celery``. Raise UsageError unless they can be one service."""
    actions = [(command_first(each.arguments) or [""])[0] for each in commands]
    workers = [each for each, action in zip(commands, actions, strict=True) if action in ("worker", "multi")]
    others = ", ".join(f"'celery {each}'" for each in actions if each.isalpha() and each not in ("worker", "multi"))
    if not workers:
        raise UsageError(
            f"--from: expected 'celery worker' or 'celery multi' in {unit}, got {others or 'neither'}. Name the "
            "worker's unit, or leave out --from and pass the worker's flags. For beat, add -B"
        )
    if others:
        plan.notes.append(f"Left out {others}, which stops with {unit}. For beat, add -B.")
    first = workers[0]
    if any(replace(each, arguments=first.arguments) != first for each in workers):
        raise UsageError(
            f"--from: the workers of {unit} differ in their user, directory or variables, which a service has only "
            "once. Leave out --from, and install a service for each, with its flags"
        )
    plan.worker["directory"] = absolute(first.directory)
    plan.worker["user"] = first.user
    if "CELERY_APP" in first.variables:
        plan.worker["app"] = first.variables["CELERY_APP"]
    old, new = (f"/run/credentials/{name}" for name in (unit, f"{plan.unit_name}.service"))
    plan.variables |= {name: value.replace(old, new) for name, value in first.variables.items()}
    _add_nodes(plan, [node for each in workers for node in _worker_arguments(unit, each.arguments)])
    if plan.worker["user"] in ("root", "0"):
        del plan.worker["user"]
        plan.notes.append(f"{unit} runs as root. The new service does so only with --user root.")


def _worker_arguments(unit: str, words: Sequence[str]) -> list[list[str]]:
    """Return the flags of each worker that the command starts."""
    command, *arguments = command_first(words)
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
    for flags in parsed:
        _resolve_auto(plan, flags)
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


def _resolve_auto(plan: ServicePlan, flags: argparse.Namespace) -> None:
    """Replace Celery's ``-c auto``, because an INI file takes only a number."""
    if vars(flags).get("worker.concurrency", "").lower() == "auto":
        vars(flags)["worker.concurrency"] = str(cpu_count())
        plan.notes.append(f"-c auto means one task per core in Celery, so it has become concurrency = {cpu_count()}")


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
    if values.get(("worker", "app")) != first.get(("worker", "app")):
        raise UsageError("--from: the unit's workers have different apps. Leave out --from, and install one for each")
    node = values.get(("worker", "name"), "").partition("@")[0]
    if not re.fullmatch(named_workers.NAME_PATTERN, node) or f"worker {node}" in plan.sections:
        node = f"worker{sum(header.startswith('worker ') for header in plan.sections) + 1}"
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
    return {entry.key: entry.value for entry in read_ini(done.stdout).entries if entry.section == "worker"}
