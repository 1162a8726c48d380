"""What a service is to consist of, gathered from flags and files before anything is written."""

from __future__ import annotations

import argparse
import os
import pwd
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from greenworker.app.own_service import PROJECT_SUFFIX
from greenworker.base.releases import through_current
from greenworker.cli.celery_flags import ignored_flags
from greenworker.cli.installer.proc import parent_of, process_environment
from greenworker.cli.process import parse_umask, working_directory
from greenworker.cli.users import find_account, find_group
from greenworker.errors import SettingsError, UsageError
from greenworker.settings.command_line import flag_values
from greenworker.settings.ini import SERVICE_DIRECTORY, SourceFile, read_ini
from greenworker.settings.load import load_settings
from greenworker.settings.state import SERVICES_STATE
from greenworker.settings.table import ROW_BY_NAME, ROW_BY_VARIABLE

# The caller's variables that choose which project is loaded, and how. sudo removes them, unless it is told otherwise.
PROJECT_VARIABLES = re.compile(r"DJANGO_SETTINGS_MODULE|DJANGO_CONFIGURATION|PYTHONPATH|LD_LIBRARY_PATH|CELERY_\w+")


@dataclass
class ServicePlan:
    """A service that is being put together. What is added later overrides what is there.

    ``sections`` become the INI file, and ``variables`` the environment file. ``unit`` has further lines for the
    drop-in, by section. ``notes`` tell the operator what is different from what they have asked for.
    """

    name: str
    sections: dict[str, dict[str, str]] = field(default_factory=lambda: {"worker": {}})
    variables: dict[str, str] = field(default_factory=dict)
    unit: dict[str, list[str]] = field(default_factory=lambda: {"Unit": [], "Service": []})
    group: str | None = None  # instead of the user's own
    previous: ServicePlan | None = None  # what its files say, if it is installed already
    previous_user: str | None = None  # the one in its present unit
    restart_after_old_unit: bool = False
    project_file: str | None = None  # by which the project's senders find the service
    notes: list[str] = field(default_factory=list)

    @property
    def unit_name(self) -> str:
        return f"greenworker@{self.name}"

    @property
    def ini_file(self) -> Path:
        return SERVICE_DIRECTORY / f"{self.name}.ini"

    @property
    def environment_file(self) -> Path:
        """The service's own environment file, which the settings need not name."""
        return SERVICE_DIRECTORY / f"{self.name}.env"

    @property
    def pointer_file(self) -> Path:
        """The file that has ``project_file``."""
        return SERVICE_DIRECTORY / f"{self.name}{PROJECT_SUFFIX}"

    @property
    def worker(self) -> dict[str, str]:
        """The section [worker]."""
        return self.sections["worker"]

    @property
    def account(self) -> pwd.struct_passwd:
        """The service's user, once it has been chosen. Raises UsageError if there is no such user."""
        return find_account(self.worker["user"], "--user")

    @property
    def file_group(self) -> str | None:
        return self.sections.get("broker", {}).get("file_group")

    @property
    def gid(self) -> int:
        """The service's group. systemd gives the state directory to it at each start, so ``file_group`` comes first."""
        name = self.file_group or self.group
        return self.account.pw_gid if name is None else find_group(name, "the service's group").gr_gid

    @property
    def needs_restart(self) -> bool:
        """Whether settings change that a reload does not apply."""

        def fixed(plan: ServicePlan) -> object:
            return plan.sections.get("http", {}), any(header.startswith("worker ") for header in plan.sections)

        return self.previous is not None and fixed(self.previous) != fixed(self)

    def add_settings(self, values: Mapping[tuple[str, str], str]) -> None:
        for (section, key), text in values.items():
            self.sections.setdefault(section, {})[key] = text

    def add_sections(self, sections: Mapping[str, Mapping[str, str]]) -> None:
        for header, values in sections.items():
            self.sections.setdefault(header, {}).update(values)

    def add_files(self, files: Iterable[SourceFile]) -> None:
        """Add the settings of INI files. Raise SettingsError if one cannot be read or parsed."""
        for file in files:
            if file.text is None:
                raise SettingsError([f"{file.path}: {file.problem}"])
            document = read_ini(file.text)
            if document.problems:
                raise SettingsError([f"{file.path}:{line}: {text}" for line, text in document.problems])
            for _, header in document.sections:
                self.sections.setdefault(header, {})  # an empty [worker NAME] is a worker too
            self.add_settings({(entry.section, entry.key): entry.value for entry in document.entries})

    def add_environment(self, environ: Mapping[str, str]) -> None:
        """Add the caller's variables that concern the project or the worker."""
        taken = {name: value for name, value in environ.items() if PROJECT_VARIABLES.fullmatch(name)}
        self.variables |= taken
        rows = [row for name, row in ROW_BY_VARIABLE.items() if name in environ]
        self.add_settings({(row.section, row.key): environ[row.variable] for row in rows})
        if names := [*taken, *(row.variable for row in rows)]:
            self.notes.append(f"Took these variables from your shell: {', '.join(names)}.")

    def add_flags(self, flags: argparse.Namespace) -> None:
        """Add a worker's flags, including those that are not settings."""
        self.add_settings(flag_values(flags))
        if flags.workdir is not None:
            self.worker["directory"] = absolute(Path(self.worker.get("directory", ""), flags.workdir))
        if flags.uid is not None:
            self.worker["user"] = flags.uid
        self.group = flags.gid or self.group
        if flags.umask is not None:
            self.unit["Service"].append(f"UMask={parse_umask(flags.umask):04o}")
        if flags.loader:
            self.variables["CELERY_LOADER"] = flags.loader
        if flags.skip_checks:
            self.variables["CELERY_SKIP_CHECKS"] = "true"
        left_out = dict(ignored_flags(flags))
        if flags.purge:
            left_out["--purge"] = "each restart would delete the waiting tasks"
        self.notes += [f"Left out {flag}: {reason}." for flag, reason in left_out.items()]

    def choose_user(self) -> None:
        """Choose the current directory and its owner, unless others were named. Raise UsageError if that is root."""
        directory = self.worker.setdefault("directory", absolute(Path()))
        if not os.path.isdir(directory):  # noqa: PTH112 - Path raises below a directory that cannot be read
            raise UsageError(f"expected the project's directory, got {directory!r}, which is none: check --workdir")
        if "user" not in self.worker:
            owner = Path(directory).stat().st_uid
            if owner == 0:
                raise UsageError(
                    f"{directory} belongs to root, so it is unclear who should run the tasks. Run this command in the "
                    "project's directory, or name a user with --user. To run the tasks as root, pass --user root"
                )
            self.worker["user"] = find_account(str(owner), f"the owner of {directory} (or --user)").pw_name
        self.worker["user"] = self.account.pw_name

    def inside_directory(self, path: str) -> str:
        """Return a path of the project as it is reached through ``directory``, which may be a symlink."""
        directory = self.worker["directory"]
        real = os.path.realpath(directory)
        return str(Path(directory, Path(path).relative_to(real))) if Path(path).is_relative_to(real) else path

    def add_defaults(self, base_sections: Collection[str], base_keys: Collection[str]) -> None:
        """Add what every new INI file has, unless ``base_config`` has it."""
        defaults = {
            ("worker", "state_directory"): str(SERVICES_STATE / self.name),
            ("worker", "environment_file"): str(self.environment_file),
            ("log", "format"): "text",
        }
        if not any(header.startswith("worker ") for header in (*self.sections, *base_sections)):
            defaults["worker", "processes"] = "1"  # named workers have a supervisor anyway
        for (section, key), text in defaults.items():
            if f"{section}.{key}" not in base_keys:
                self.sections.setdefault(section, {}).setdefault(key, text)

    def add_django_concurrency(self, base_keys: Collection[str]) -> None:
        """Write down that Django's tasks run one at a time, so that the operator finds the key to raise."""
        keys = ("concurrency", "autoscale")
        if any(key in self.worker or f"worker.{key}" in base_keys for key in keys):
            return
        processes = self.worker.get("processes", "1")
        self.worker["concurrency"] = processes if processes.isdecimal() else "1"  # Each process has a slot anyway.
        self.notes.append(
            "Django's tasks run one at a time in each worker process. If their runs may overlap, run this command "
            "again with -c 100."
        )

    def check_settings(self) -> None:
        """Raise SettingsError if a setting is invalid, and add a note if variables cannot be kept."""
        given = {(header, key): text for header, values in self.sections.items() for key, text in values.items()}
        given.pop(("worker", "environment_file"), None)  # it may not exist yet
        load_settings(overrides={name: given[name] for name in given if name in ROW_BY_NAME}, environ={})
        named = self.worker.get("environment_file", "the project's environment file")
        if self.variables and named != str(self.environment_file):
            self.notes.append(
                f"The service reads only {named}, so put these variables there: {', '.join(self.variables)}."
            )


def absolute(path: str | Path) -> str:
    """Return an absolute path that leads through a deploy's symlink, because the next deploy switches that link."""
    real, entered = Path.cwd(), _directory_as_entered()
    whole = Path(os.path.normpath(Path(entered, path)))
    if whole.is_relative_to(real) and not whole.is_relative_to(entered):
        whole = entered / whole.relative_to(real)
    return through_current(str(whole))


def _directory_as_entered() -> str:
    """Only a shell's PWD tells through which symlink it has entered the directory, and sudo and su remove that."""
    real = os.getcwd()  # noqa: PTH109 - as working_directory has it
    names = map(working_directory, _environments())
    return next((name for name in names if name != real), real)


def _environments() -> Iterator[Mapping[str, str]]:
    """Yield the environment of this process, and those with which its ancestors were started."""
    yield os.environ
    pid = os.getppid()
    with suppress(OSError):  # that process belongs to another user, or has exited
        while pid > 1:
            yield process_environment(pid)
            pid = parent_of(pid)
