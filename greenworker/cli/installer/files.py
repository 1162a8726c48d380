"""Writes a service's files. The rules:

* A file begins with a checksum of its text. One that no longer matches has been edited, and is never replaced.
* Root owns every file, because the settings say as whom root's commands run. A private file is at no moment readable
  by anyone but the service.
"""

from __future__ import annotations

import contextlib
import grp
import hashlib
import os
import pwd
import re
import stat
import struct
import tempfile
from pathlib import Path

from greenworker.base.records import record
from greenworker.cli.installer import texts
from greenworker.cli.installer.plan import ServicePlan
from greenworker.cli.output import print_stderr
from greenworker.errors import GreenworkerError

UNIT_DIRECTORY = Path("/etc/systemd/system")
DROP_IN = "10-install.conf"  # sorts before override.conf, from systemctl edit, so that the operator's lines win
EXTRA_DROP_IN = "20-install.conf"  # has what --from and some flags add, so that a run without them keeps it

# A POSIX ACL, as in <linux/posix_acl_xattr.h>: a version, and then (tag, permissions, id) in the order of these tags
_ACL_ATTRIBUTE = "system.posix_acl_access"
_ACL_VERSION = 2
_OWNER, _NAMED_USER, _GROUP, _MASK, _OTHERS = 0x01, 0x02, 0x04, 0x10, 0x20


@record
class ServiceFile:
    """A file to write. ``shown`` is its text with the secrets masked, if it is private."""

    path: Path
    text: str
    shown: str | None = None


def drop_in_directory(plan: ServicePlan) -> Path:
    return UNIT_DIRECTORY / f"{plan.unit_name}.service.d"


def installed_user(plan: ServicePlan) -> str | None:
    """Return the user that the service's present drop-in names, if it has one."""
    found = re.search(r"^User=(.+)", _content(drop_in_directory(plan) / DROP_IN) or "", re.MULTILINE)
    return found[1] if found else None


def keep_extra_lines(plan: ServicePlan) -> None:
    """Add to ``plan`` what earlier runs have written for --from, --gid and --umask, unless it sets that again."""
    path = drop_in_directory(plan) / EXTRA_DROP_IN
    if is_edited(path):
        return
    given = {line.partition("=")[0] for lines in plan.unit.values() for line in lines}
    section = ""
    for line in (present_text(path) or "").splitlines():
        key, _, value = line.partition("=")
        if line.startswith("["):
            section = line.strip("[]")
        elif key == "Group":
            plan.group = plan.group or value
        elif key not in given:
            plan.unit[section].append(line)


def files_of(plan: ServicePlan) -> list[ServiceFile]:
    """Return the files of a service, the template first."""
    files = [
        ServiceFile(UNIT_DIRECTORY / texts.TEMPLATE, texts.template_text()),
        ServiceFile(drop_in_directory(plan) / DROP_IN, texts.drop_in_text(plan)),
        ServiceFile(plan.ini_file, texts.ini_text(plan), texts.ini_text(plan, masked=True)),
    ]
    if text := texts.extra_drop_in_text(plan):
        files.append(ServiceFile(drop_in_directory(plan) / EXTRA_DROP_IN, text))
    if plan.project_file is not None:
        files.append(ServiceFile(plan.pointer_file, texts.pointer_text(plan)))
    if plan.worker.get("environment_file") == str(plan.environment_file):
        shown = texts.environment_text(plan, masked=True)
        files.append(ServiceFile(plan.environment_file, texts.environment_text(plan), shown))
    return files


def _signed(text: str) -> str:
    checksum = hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:8]
    return f"# Written by greenworker service install, which never replaces an edited file ({checksum}).\n{text}"


def present_text(path: Path) -> str | None:
    """Return the text of a file without its checksum, or None if there is no such file."""
    content = _content(path)
    return content if content is None or is_edited(path) else content.partition("\n")[2]


def is_edited(path: Path) -> bool:
    """Return whether there is a file that someone else has written or changed."""
    content = _content(path)
    return content is not None and content != _signed(content.partition("\n")[2])


def _content(path: Path) -> str | None:
    try:
        return path.read_text("utf-8", "surrogateescape")
    except FileNotFoundError:
        return None
    except OSError as exc:
        raise GreenworkerError(f"cannot read {path}: {exc.strerror}. Run this command with sudo") from None


def write(file: ServiceFile, plan: ServicePlan) -> None:
    """Create or replace a file in one step. Raise GreenworkerError on failure."""
    try:
        file.path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=file.path.parent, prefix=".") as private:
            draft = Path(private, file.path.name)
            draft.write_text(_signed(file.text), "utf-8", "surrogateescape")
            if file.shown is not None:
                _let_only_service_read(draft, plan)
            draft.replace(file.path)
    except OSError as exc:
        raise GreenworkerError(f"cannot write {file.path}: {exc.strerror}") from None


def let_service_read_settings(plan: ServicePlan) -> None:
    """Give the private files that exist to the service's present user and ``file_group``.

    An INI file that everyone may read stays so, because senders may depend on that. A symlink leads to another's file.
    """
    for path in plan.ini_file, plan.environment_file:
        if not path.exists() or path.is_symlink():
            continue
        is_public = bool(path.stat().st_mode & stat.S_IROTH)
        if is_public and path == plan.environment_file:
            print_stderr(f"Note: Everyone could read {path}. From now on, only the service and its file_group can.")
        if not is_public or path == plan.environment_file:
            _let_only_service_read(path, plan)


def _let_only_service_read(path: Path, plan: ServicePlan) -> None:
    """The members of ``file_group`` may read too, because senders need the settings to find the embedded broker."""
    account = plan.account
    gid = plan.gid if plan.file_group else account.pw_gid
    is_member = account.pw_uid == 0 or gid in os.getgrouplist(account.pw_name, account.pw_gid)
    if is_member if plan.file_group else _is_only_member(account):
        with contextlib.suppress(OSError):  # it has none
            os.removexattr(path, _ACL_ATTRIBUTE)
        os.chown(path, 0, gid)
        path.chmod(0o640)
        return
    os.chown(path, 0, gid if plan.file_group else 0)
    group = (_GROUP, 4 if plan.file_group else 0, 0)
    entries = ((_OWNER, 6, 0), (_NAMED_USER, 4, account.pw_uid), group, (_MASK, 4, 0), (_OTHERS, 0, 0))
    acl = struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(path, _ACL_ATTRIBUTE, acl)
    except OSError as exc:
        fix = f"Add that user to {plan.file_group}" if plan.file_group else "Give that user a group of their own"
        raise GreenworkerError(
            f"cannot let {account.pw_name} read {path.name} without the rest of their group, because its file system "
            f"refuses ACLs ({exc.strerror}). {fix}"
        ) from None


def _is_only_member(account: pwd.struct_passwd) -> bool:
    gid = account.pw_gid
    try:
        members = set(grp.getgrgid(gid).gr_mem)
    except KeyError:
        return False
    members.update(each.pw_name for each in pwd.getpwall() if each.pw_gid == gid)
    # Directory services do not list their users, so a group with no known member at all may have many.
    return members == {account.pw_name}
