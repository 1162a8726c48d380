"""Finds the Celery workers that a unit starts.

If each ExecStart= is nothing but Celery's command, systemd's word is enough. Anything else, such as a script or a
wrapper, may change the flags and the variables. They are then read from the running workers, or the unit is refused.
"""

from __future__ import annotations

import os
import pwd
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from greenworker.base.records import record
from greenworker.cli.installer.old_unit import OldUnit
from greenworker.cli.installer.proc import parent_of, process_environment, process_words
from greenworker.cli.installer.processes import output_of
from greenworker.cli.users import find_account
from greenworker.errors import UsageError

SHELLS = ("sh", "bash", "dash")
_MORE_THAN_A_COMMAND = re.compile(r"[;&|<>()`\n]")


@record
class OldCommand:
    """One run of ``celery``. ``arguments`` follow the program's name."""

    arguments: Sequence[str]
    user: str
    directory: str
    variables: Mapping[str, str]


def find_commands(unit: OldUnit) -> tuple[list[OldCommand], list[str]]:
    """Return the unit's runs of ``celery``, and the other programs that run in it. Raise UsageError if unsure."""
    if commands := _declared(unit):
        return commands, []
    commands, others = _running(unit)
    if not commands:
        state = "it runs none whose command line can be read" if others else "it is not running"
        raise UsageError(
            f"--from: {unit.name} starts more than a plain 'celery' command, so only its running worker can tell the "
            f"flags and variables, but {state}. {'Leave' if others else 'Start it, or leave'} out --from and pass the "
            "worker's flags"
        )
    return commands, others


def _declared(unit: OldUnit) -> list[OldCommand]:
    """Return the commands of ExecStart=, or none unless all of them are plain."""
    account = find_account(unit.user, f"User= of {unit.name}")
    directory = unit.properties["WorkingDirectory"].lstrip("!-") or "/"
    directory = account.pw_dir if directory == "~" else directory
    variables = unit.variables()
    environ = unit.usual_variables | variables
    directory = str(Path(directory, variables.get("CELERY_WORKDIR", "")))
    commands = []
    for program, words, flags, *_ in unit.properties["ExecStartEx"]:
        arguments = words[1:] if "no-env-expand" in flags else list(_expand(words[1:], environ))
        is_script = Path(program).name in SHELLS and len(arguments) == 2 and arguments[0] == "-c"
        if is_script and not _MORE_THAN_A_COMMAND.search(arguments[1].strip()):
            script = f"printf '%s\\0' {arguments[1].strip().removeprefix('exec ')}"
            options: dict[str, Any] = {
                "env": environ,
                "user": account.pw_uid,
                "group": account.pw_gid,
                "extra_groups": [],
            }
            printed = output_of([program, "-c", script], f"--from: expanding ExecStart= of {unit.name}", **options)
            own = _celery_arguments(printed.split("\0")[:-1])
        else:
            own = _celery_arguments([program, *arguments])
        if own is None or unit.properties["UnsetEnvironment"] or unit.properties["PassEnvironment"]:
            return []
        commands.append(OldCommand(own, unit.user, directory, unit.own_variables(variables)))
    return commands


def _expand(words: Sequence[str], environ: Mapping[str, str]) -> Iterator[str]:
    """Replace variables as systemd.service(5) says under "Command lines"."""
    for word in words:
        if re.fullmatch(r"\$\w+", word):
            try:
                yield from shlex.split(environ.get(word[1:], ""))
            except ValueError as exc:
                raise UsageError(f"--from: cannot split {word} into words: {exc}") from None
        else:
            yield re.sub(r"\$(?:\$|\{(\w+)\})", lambda match: environ.get(match[1], "") if match[1] else "$", word)


def _celery_arguments(words: Sequence[str]) -> list[str] | None:
    """Return the arguments if these words run ``celery``, directly or through Python."""
    program, *rest = words or [""]
    if Path(program).name.startswith("python"):
        while rest and re.fullmatch(r"-[BEIOPsu]+|-m", rest[0]):
            del rest[0]
        program, *rest = rest or [""]
    return rest if Path(program).name == "celery" else None


def _running(unit: OldUnit) -> tuple[list[OldCommand], list[str]]:
    """Return the unit's topmost processes of ``celery``, and the names of those that neither are nor start one."""
    processes = dict(_processes_in(unit.properties["ControlGroup"]))
    parents = {pid: parent for pid, (parent, _) in processes.items()}
    celeries = {pid: own for pid, (_, words) in processes.items() if (own := _celery_arguments(words)) is not None}

    def ancestors(pid: int) -> set[int]:
        return {parents[pid], *ancestors(parents[pid])} if pid in parents else set()

    wrappers = {ancestor for pid in celeries for ancestor in ancestors(pid)}
    commands, others = [], []
    for pid, (_, words) in sorted(processes.items()):
        if ancestors(pid) & celeries.keys():
            continue
        if pid in celeries:
            commands.append(_inspect(unit, pid, celeries[pid]))
        elif pid not in wrappers:
            others.append(words[0].partition(" ")[0])  # the rest may have secrets
    return commands, others


def _processes_in(group: str) -> Iterator[tuple[int, tuple[int, list[str]]]]:
    """Yield the id, the parent and the command line of each process in a control group."""
    for folder in Path("/proc").glob("[0-9]*") if group else ():
        with suppress(OSError):  # it has exited
            pid = int(folder.name)
            if f":{group}\n" in (folder / "cgroup").read_text() and (words := process_words(pid, "cmdline")):
                yield pid, (parent_of(pid), words)


def _inspect(unit: OldUnit, pid: int, arguments: list[str]) -> OldCommand:
    try:
        user = pwd.getpwuid(Path(f"/proc/{pid}").stat().st_uid).pw_name
        directory = os.path.realpath(f"/proc/{pid}/cwd", strict=True)
        variables = unit.own_variables(process_environment(pid))
    except (OSError, KeyError) as exc:
        raise UsageError(f"--from: cannot inspect process {pid} of {unit.name}: {exc}. Restart that unit") from None
    named = unit.properties["WorkingDirectory"].lstrip("!-")
    if named and os.path.realpath(named) == directory:  # it may be the symlink of a deploy
        directory = named
    for index, word in enumerate(arguments):  # the process has changed to that directory already
        if word.startswith("--workdir"):
            del arguments[index : index + (2 if word == "--workdir" else 1)]
    return OldCommand(arguments, user, directory, variables)
