"""A footprint has a checksum for each of the project's modules and each package whose code a task's runs have entered.

    {"shop.tasks": "5c1f09ab", "shop.api": "0e77d2c4", "the package requests": "2.32.3 91b07f5e"}

Rule: a checksum stands for the code that this process runs. A deploy may have replaced the files since it started, so
a file that is younger than the process has no checksum, and never counts as unchanged.
"""

from __future__ import annotations

import functools
import re
import sys
import time
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from greenworker.sharing.source import ProjectCode, find_module

Footprint = Mapping[str, str]

STARTED_AT = time.time()  # a process that is forked later inherits this along with the code
# Up to 0.9.0, verdicts have no footprint. The first worker that reads one ties it to all of its own code.
NO_RECORD = "no record"
WHOLE_PROJECT = "the project"
PACKAGE = "the package "
STARTUP_VALUE = "the startup code that sets "
MODULE_ROW = re.compile(rb"\.py,|\.pyc,sha")  # in a RECORD; only a .pyc that is shipped without its source has a hash
UNKNOWN = ""
# A module that a deploy has removed. 0.10.0 has stored "missing", also for modules that it could not find, so that
# value must not match.
REMOVED = "removed"
NO_CHECKSUM = (UNKNOWN, REMOVED, "missing")


def is_same_code(first: Footprint, second: Footprint) -> bool:
    """Return whether two footprints agree on all the parts that both have."""
    return all(first[part] == second[part] for part in first.keys() & second.keys())


def combine(first: Footprint, second: Footprint) -> Footprint:
    """Return the parts of both. Where they disagree, ``first`` counts."""
    parts = {**second, **first}
    for stand_in in NO_RECORD, WHOLE_PROJECT:
        if len(parts) > 1:
            parts.pop(stand_in, None)
    return parts


class RunningCode:
    """The code of this process. ``version`` identifies all of it: see ``task_code.code_version``."""

    def __init__(self, project: ProjectCode, version: str) -> None:
        self.version = version
        self.startup_parts: Footprint = {}  # every examination in this process depends on these
        self._project = project
        self._checksums = {WHOLE_PROJECT: version}

    def add_startup_values(self, names: Iterable[str]) -> None:
        """Note the thread-locals that green runs would lack. An earlier examination may not have looked for them."""
        self.startup_parts = {STARTUP_VALUE + name: "set" for name in names}
        self._checksums.update(self.startup_parts)

    def footprint_of(self, modules: Iterable[str]) -> Footprint:
        """Return the footprint of runs that have entered these modules."""
        return {part: self._checksum(part) for module in modules for part in self._parts_of(module)}

    def find_change(self, footprint: Footprint) -> str:
        """Return a part of ``footprint`` that is different in this process, or ""."""
        for part, checksum in sorted(footprint.items()):
            if checksum == UNKNOWN or checksum != self._checksum(part):
                return part
        return min(self.startup_parts.keys() - footprint.keys(), default="")

    def has_edited(self, footprint: Footprint) -> bool:
        """Return whether a module is known to be different. ``version`` lacks those that only a run imports."""
        for part in footprint.keys() - {WHOLE_PROJECT}:
            checksums = {footprint[part], self._checksum(part)}
            if len(checksums) > 1 and checksums.isdisjoint(NO_CHECKSUM):
                return True
        return False

    def renew(self, footprint: Footprint) -> Footprint:
        """Return the same parts with their present checksums. The next examination may not enter all of them."""
        return {part: self._checksum(part) for part in footprint}

    def _parts_of(self, module: str) -> list[str]:
        package = module.partition(".")[0]
        if package in sys.stdlib_module_names or package in ("greenworker", "__main__"):
            return []
        path = getattr(sys.modules.get(module), "__file__", None)
        if not isinstance(path, str):  # generated code
            return []
        if "-packages" not in path or self._project.owns_module(module, path):
            return [module]
        names = _distributions_of(package)
        if not names:  # it was copied there
            return [module]
        return [PACKAGE + name for name in names]

    def _checksum(self, part: str) -> str:
        if part not in self._checksums:
            try:
                self._checksums[part] = _read_checksum(part)
            except (OSError, ValueError):  # then it cannot be shown to be unchanged
                self._checksums[part] = UNKNOWN
        return self._checksums[part]


def _read_checksum(part: str) -> str:
    if part.startswith(PACKAGE):
        path = _installed().get(part.removeprefix(PACKAGE))
    else:
        found = find_module(part)
        path = None if found is None else Path(found)
    if path is None:
        return REMOVED
    if path.stat().st_ctime > STARTED_AT:  # unlike the modification time, no archive or copy can set this one
        return UNKNOWN
    if part.startswith(PACKAGE):
        return _package_checksum(path)
    return f"{zlib.crc32(path.read_bytes()):08x}"


def _package_checksum(metadata: Path) -> str:
    """A package from git, or a team's own, may change without a new version. Its scripts differ in each environment."""
    version = metadata.stem.partition("-")[2]  # from "requests-2.32.3.dist-info"
    try:
        rows = (metadata / "RECORD").read_bytes().splitlines()
    except FileNotFoundError:  # Debian's packages have no such list
        return version
    modules = sorted(row for row in rows if MODULE_ROW.search(row) and not row.startswith(b".."))
    return f"{version} {zlib.crc32(b''.join(modules)):08x}"


@functools.cache
def _installed() -> dict[str, Path]:
    """Return the metadata folder of each distribution, by its name."""
    folders = [path for folder in reversed(sys.path) for path in Path(folder).glob("*.dist-info")]
    return {path.name.partition("-")[0].lower().replace(".", "_"): path for path in folders}


@functools.cache
def _distributions_of(package: str) -> list[str]:
    """Return who has installed a top-level package. ``importlib.metadata`` would parse every file list for that."""
    if package.lower() in _installed():
        return [package.lower()]
    file_of_package = re.compile(rf"^{re.escape(package)}[/.]".encode(), re.MULTILINE)
    names = []
    for name, folder in _installed().items():
        with suppress(OSError):  # Debian's packages have no such list
            if file_of_package.search((folder / "RECORD").read_bytes()):
                names.append(name)
    return names
