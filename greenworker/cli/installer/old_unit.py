"""Asks systemd what a unit says. Nothing here interprets the quotes, specifiers or environment files of a unit."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from greenworker.cli.installer.processes import output_of, systemctl
from greenworker.errors import GreenworkerError, UsageError

BUS_CALL = ("busctl", "--json=short", "call", "org.freedesktop.systemd1")
DIRECTORY_ROOTS = {"Runtime": "/run", "State": "/var/lib", "Cache": "/var/cache", "Logs": "/var/log"}
# systemd and the shell set these for each start
_OF_ONE_START = re.compile(
    r"INVOCATION_ID|JOURNAL_STREAM|SYSTEMD_EXEC_PID|NOTIFY_SOCKET|WATCHDOG_(PID|USEC)|MEMORY_PRESSURE_\w+|PIDFILE|"
    r"(RUNTIME|CREDENTIALS)_DIRECTORY|(OLD)?PWD|SHLVL|_"
)


class OldUnit:
    """A unit that systemd has loaded. ``properties`` are those of org.freedesktop.systemd1(5)."""

    def __init__(self, name: str) -> None:
        """Raise UsageError if systemd does not know the unit as its files describe it."""
        self.name = f"{Path(name).name.removesuffix('.service')}.service"
        if self.name.endswith("@.service"):
            raise UsageError(
                f"--from: expected one instance of the template {name}, such as {self.name.replace('@', '@shop')}"
            )
        [path] = _call("/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager", "LoadUnit", self.name)
        [found] = _call(path, "org.freedesktop.DBus.Properties", "GetAll", "")
        self.properties: dict[str, Any] = {key: value["data"] for key, value in found.items()}
        is_other_file = "/" in name and Path(name).resolve() != Path(self.properties["FragmentPath"]).resolve()
        if self.properties["LoadState"] != "loaded" or is_other_file:
            got = "another file of that name" if self.properties["LoadState"] == "loaded" else "no usable one"
            raise UsageError(
                f"--from: expected an installed unit, got {name!r}, and systemd has {got}. Find the worker's unit "
                "with: systemctl list-units '*celery*'"
            )
        if self.properties["NeedDaemonReload"]:
            raise UsageError(f"--from: the files of {self.name} have changed. First run: systemctl daemon-reload")
        for key in "DynamicUser", "RootDirectory", "RootImage":
            if self.properties.get(key):
                raise UsageError(f"--from: cannot carry over {key}= of {self.name}. Pass the worker's flags instead")
        self.user: str = self.properties["User"] or "root"
        self.usual_variables = self._variables_with([])

    def lines(self) -> list[tuple[str, str, str]]:
        """Return the section, key and uninterpreted value of each line in the unit's own files."""
        found = []
        section = ""
        text = re.sub(r"(?m)^[ \t]*[#;].*\n?", "", systemctl("cat", self.name))
        for line in text.replace("\\\n", " ").splitlines():
            key, equals, value = (part.strip() for part in line.partition("="))
            if key.startswith("["):
                section = key.strip("[]")
            elif equals:
                found.append((section, key, value))
        return found

    def variables(self) -> dict[str, str]:
        """Return the variables that the unit adds to the usual ones."""
        variables = {
            f"{kind.upper()}_DIRECTORY": ":".join(f"{root}/{each}" for each in names)
            for kind, root in DIRECTORY_ROOTS.items()
            if (names := self.properties[f"{kind}Directory"])
        }
        variables |= dict(word.partition("=")[::2] for word in self.properties["Environment"])
        files = [f"{'-' if is_optional else ''}{path}" for path, is_optional in self.properties["EnvironmentFiles"]]
        return variables | (self.own_variables(self._variables_with(files)) if files else {})

    def own_variables(self, environ: dict[str, str]) -> dict[str, str]:
        """Return the variables that another service of this user would not have."""
        return {
            name: value
            for name, value in environ.items()
            if self.usual_variables.get(name) != value and name.isidentifier() and not _OF_ONE_START.fullmatch(name)
        }

    def _variables_with(self, files: list[str]) -> dict[str, str]:
        """Have systemd read the environment files for a short-lived unit."""
        settings = [f"--property=EnvironmentFile={file}" for file in files]
        run = ["systemd-run", "--quiet", "--pipe", "--wait", "--collect", f"--uid={self.user}", *settings]
        what = f"--from: running a program with {' and '.join(files) or 'the user'} of {self.name}"
        try:
            words = output_of([*run, "/usr/bin/env", "-0"], what).split("\0")[:-1]
        except GreenworkerError as exc:
            raise UsageError(f"{exc}. Check that each of these exists, and that the unit starts") from None
        return dict(word.partition("=")[::2] for word in words)


def _call(path: str, interface: str, method: str, argument: str) -> Any:
    return json.loads(output_of([*BUS_CALL, path, interface, method, "s", argument], "--from: asking systemd"))["data"]
