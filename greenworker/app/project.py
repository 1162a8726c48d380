"""Identifies an App's project and labels its messages, for when projects share the embedded broker.

A project is the file that creates its App. All processes that import the App find the same file, while two projects
copied from one example have different files. See broker/sqlite/projects.py for which worker runs which message.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
import zlib
from pathlib import Path
from types import CodeType
from typing import Any

from greenworker.app.registry import Registry
from greenworker.protocol.claims import NO_CODE, ProjectClaim

INSTALLED = {"site-packages", "dist-packages"}
# Matches a release directory: shop-1.4.2, 20260314120000, v2, release-7. Any directory inside RELEASES is one too.
_RELEASE = re.compile(r"(?P<of>.*[-_])?(v\d+|v?\d+(\.\d+)+|\d{8,}([-_T]\d+)*)|(release|build|deploy)[-_.]?\d+")
RELEASES = {"releases", "versions", "builds", "deployments"}
ANY = "*"


class Project:
    """Implements broker/source.ProjectInfo."""

    def __init__(self, file: str, tasks: Registry[Any]) -> None:
        """``file`` is the file that creates the App."""
        path = os.path.realpath(file)
        self.name = project_name(path)
        self.is_installed = not INSTALLED.isdisjoint(Path(path).parts)
        self.tasks = tasks
        self._codes: dict[str, str] = {}

    def code_of(self, task: str) -> str:
        """Return a digest of the file that defines the task, or NO_CODE if the function is a stub or has no file."""
        if task not in self._codes:
            self._codes[task] = _digest(self.tasks[task].run)
        return self._codes[task]

    def claim(self, task: str) -> str | None:
        """Return the claim header for a message of ``task``, or None if any project may run it.

        That is the case if the task is sent only by name, or if the project is installed as a package: the same project
        may then exist elsewhere too, and a package's task names do not clash with others.
        """
        if self.is_installed or task not in self.tasks:
            return None
        return str(ProjectClaim(self.name, self.code_of(task)))


def project_name(path: str) -> str:
    """Return ``path`` with release directories replaced by ``*``, so all releases of a project share one name."""
    parts = path.split("/")
    for number, part in enumerate(parts[:-1]):
        found = _RELEASE.fullmatch(part)
        if number and parts[number - 1] in RELEASES:
            parts[number] = ANY
        elif found is not None:
            parts[number] = f"{found['of'] or ''}{ANY}"
    return "/".join(parts)


def defining_file(instance: object) -> str | None:
    """Return the file of the code that is constructing ``instance``, or None if that code has no file."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_locals.get("self") is instance:
        frame = frame.f_back
    file = frame.f_globals.get("__file__")
    return file if isinstance(file, str) and _is_utf8(file) else None


def _is_utf8(path: str) -> bool:
    """Return True if ``path`` can be encoded as UTF-8, which is not guaranteed for file names."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True


def _digest(function: Any) -> str:
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if code is None or _shape(code) in _STUB_SHAPES:
        return NO_CODE
    try:
        return f"{zlib.crc32(Path(function.__globals__['__file__']).read_bytes()):08x}"
    except (KeyError, OSError):  # defined interactively, or in an archive
        return NO_CODE


# --- stub bodies, used by clients that declare a task only to send it with its name and options -------------------


def _stub() -> None: ...


def _documented_stub() -> None:
    """A stub whose body is only a docstring."""


def _raising_stub() -> None:
    raise NotImplementedError


def _documented_raising_stub() -> None:
    """A stub with a docstring that also raises."""
    raise NotImplementedError


def _shape(code: CodeType) -> tuple[object, ...]:
    """Return what functions with the same body have in common, regardless of their docstrings."""
    return code.co_code, code.co_names, tuple(value is None for value in code.co_consts)


_STUB_SHAPES = {
    _shape(function.__code__) for function in (_stub, _documented_stub, _raising_stub, _documented_raising_stub)
}
