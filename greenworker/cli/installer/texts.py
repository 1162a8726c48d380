"""The text of a service's files: the template unit, its drop-in, the INI file and the environment file."""

from __future__ import annotations

import grp
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import greenworker
from greenworker.cli.installer.plan import ServicePlan, absolute
from greenworker.cli.users import find_group
from greenworker.errors import GreenworkerError
from greenworker.settings.environment_file import format_variable
from greenworker.settings.secrets import MASK, has_password, mask
from greenworker.settings.state import SERVICES_STATE
from greenworker.settings.table import find_row

TEMPLATE = "greenworker@.service"
COMMENTS = {
    ("worker", "user"): "Commands that root runs switch to this user. After a change here, run service install again.",
    ("worker", "base_config"): "The file that the project's code names. The settings here override it.",
    ("worker", "processes"): "With this setting, a reload starts the new code beside the old, so tasks never pause.",
    (
        "task",
        "isolation",
    ): "With process, each task has a process to itself. Ask greenworker doctor which could do without.",
    ("log", "format"): "The journal keeps the fields in any case, so journalctl TASK_ID=... finds a task's lines.",
}
_FIRST_KEYS = ("app", "directory", "user", "base_config", "environment_file", "state_directory")
_SECRET_NAME = re.compile(r"KEY|SECRET|TOKEN|PASS|CREDENTIAL|DSN", re.IGNORECASE)
_PLAIN_WORD = re.compile(r"[\w@+=:,./-]+", re.ASCII)


def program() -> list[str]:
    """Return the command that runs greenworker in the virtual environment of this process."""
    script = Path(absolute(sys.argv[0]))
    if script.name == "greenworker" and os.access(script, os.X_OK):
        return [str(script)]
    return [absolute(sys.executable), "-P", "-m", "greenworker"]


def template_text() -> str:
    """Return the unit that all services share. It is data of the distribution, or part of a clone."""
    places = (
        Path(greenworker.__file__).parents[1] / "systemd" / TEMPLATE,
        Path(sysconfig.get_path("data"), "lib", "systemd", "system", TEMPLATE),
    )
    for path in places:
        if path.is_file():
            return path.read_text("utf-8")
    raise GreenworkerError(f"expected the unit at {places[-1]}, found none: install greenworker again, with pip")


def drop_in_text(plan: ServicePlan) -> str:
    """Return the drop-in that adapts the template to the project."""
    lines = [
        f"# Put your own lines into another drop-in: systemctl edit {plan.unit_name}",
        "[Service]",
        *_identity_lines(plan),
        "ExecStart=",
        f"ExecStart={_command(plan, 'worker', '-C', str(plan.ini_file))}",
        "ExecReload=",
        f"ExecReload={_command(plan, 'check-config', '--import', '-C', str(plan.ini_file))}",
        f"ExecReload={_command(plan, 'reload', '--wait', '10m')}",
        "SyslogIdentifier=%i",
        "# Tasks may use the same files as their user, except that /etc, /usr and /boot are read-only.",
        "ProtectSystem=full",
        "ProtectHome=no",
        "PrivateTmp=no",
        "RemoveIPC=no",
    ]
    if not plan.file_group:  # or the other members of the user's group could replace the broker's file
        lines.append("StateDirectoryMode=0700")
    if "environment_file" in plan.worker:
        lines += ["# The worker reads its environment file itself, and again at each reload.", "EnvironmentFile="]
    if libraries := plan.variables.get("LD_LIBRARY_PATH"):  # Python may need it before it can read that file
        lines.append(f"Environment={_quote(f'LD_LIBRARY_PATH={libraries}')}")
    return "\n".join([*lines, ""])


def extra_drop_in_text(plan: ServicePlan) -> str:
    """Return the lines that come from an old unit or from flags such as --umask, if there are any."""
    service = list(plan.unit["Service"])
    if plan.group is not None:  # Group= belongs to file_group, if there is one
        key = "SupplementaryGroups" if plan.file_group else "Group"
        service.append(f"{key}={_group_name(find_group(plan.group, '--gid').gr_gid)}")
    sections = {"Unit": plan.unit["Unit"], "Service": service}
    return "".join("\n".join([f"[{name}]", *dict.fromkeys(lines), ""]) for name, lines in sections.items() if lines)


def _identity_lines(plan: ServicePlan) -> Iterator[str]:
    account = plan.account
    yield f"User={account.pw_name}"
    yield f"Group={_group_name(plan.gid if plan.file_group else account.pw_gid)}"
    yield f"SupplementaryGroups={_group_name(account.pw_gid)}"  # which reads the settings, whatever Group= becomes
    if account.pw_uid == 0:  # without these, root could not use the files of other users
        yield "CapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER"
    if Path(account.pw_dir) == SERVICES_STATE:  # the unit's own account, for which the template's HOME is meant
        return
    try:
        home = Path(account.pw_dir).stat()
    except OSError:  # the template's HOME stays
        return
    yield f"Environment={_quote(f'HOME={account.pw_dir}')}"
    if home.st_uid != account.pw_uid:
        yield "Environment=XDG_CACHE_HOME=%C/greenworker/%i"


def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def _command(plan: ServicePlan, *arguments: str) -> str:
    executable, *flags = program()
    words = [plan.inside_directory(executable), *flags, *arguments]
    if _PLAIN_WORD.fullmatch(words[0]):
        return " ".join(words)
    # systemd refuses a program with quotation marks in its path, but not such an argument.
    quoted = (_quote(word).replace("$", "$$") for word in words)
    return f"""/bin/sh -c 'exec "$$@"' sh {" ".join(quoted)}"""


def _quote(word: str) -> str:
    """Quote a word as in systemd.syntax(7), and keep systemd from expanding its percent signs."""
    if _PLAIN_WORD.fullmatch(word):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{escaped}"'


def ini_text(plan: ServicePlan, *, masked: bool = False) -> str:
    """Return the INI file."""
    lines = [f"# The settings of {plan.unit_name}. To apply a change, run: systemctl reload {plan.unit_name}"]
    for header, values in plan.sections.items():
        if values or header.startswith("worker "):  # an empty [worker NAME] is a worker too
            lines += ["", f"[{header}]"]
        first = [key for key in _FIRST_KEYS if key in values]
        for key in dict.fromkeys([*first, *values]):
            if comment := COMMENTS.get((header, key)):
                lines.append(f"# {comment}")
            text = _without_secret(header, key, values[key]) if masked else values[key]
            lines.append(f"{key} = {text}".replace("\n", "\n    "))
    return "\n".join([*lines, ""])


def _without_secret(header: str, key: str, text: str) -> str:
    row = find_row(header, key)
    is_secret = row is not None and row.secret and (key != "url" or has_password(text))
    return mask(text.split()) if is_secret else text


def pointer_text(plan: ServicePlan) -> str:
    """Return the file by which the project's senders find the service."""
    comment = f"# If this project names no broker, it sends its tasks to the broker of {plan.unit_name}."
    return f"{comment}\n{plan.project_file}\n"


def environment_text(plan: ServicePlan, *, masked: bool = False) -> str:
    """Return the environment file."""
    lines = [f"# NAME=VALUE lines for {plan.unit_name}, which each reload and each command with -C {plan.name} reads."]
    for name, value in plan.variables.items():
        if masked and has_password(value):
            lines.append(f"{name}={mask(value)}")
        elif masked and _SECRET_NAME.search(name):
            lines.append(f"{name}={MASK}")
        else:
            lines.append(format_variable(name, value))
    return "\n".join([*lines, ""])
