"""Identifies an App's project and labels its messages, for when projects share the embedded broker.

A project is the file that creates its App. All processes that import the App find the same file, while two projects
copied from one example have different files. See broker/sqlite/projects.py for which worker runs which message.
"""

from __future__ import annotations

import inspect
import os
import re
import sys
from types import CodeType
from typing import Any

from greenworker.app.registry import Registry
from greenworker.base.records import record
from greenworker.base.releases import through_current
from greenworker.protocol.claims import BY_NAME, HAS_CODE, NO_CODE, ProjectClaim

# Matches a release directory: shop-1.4.2, 20260314120000, v2, release-7. Any directory inside RELEASES is one too.
_RELEASE = re.compile(r"(?P<of>.*[-_])?(v\d+|v?\d+(\.\d+)+|\d{8,}([-_T]\d+)*)|(release|build|deploy)[-_.]?\d+")
RELEASES = "releases"
ANY = "*"


@record
class Checkout:
    """The real ``path`` of the file that creates an App, and the ``name`` that it shares with its other releases."""

    path: str
    name: str

    @classmethod
    def of(cls, file: str) -> Checkout:
        """Call this when the file is imported, because a deploy may switch the link ``current`` afterwards."""
        path = os.path.realpath(file)
        name = project_name(path)
        return cls(path, through_current(path) if name == path else name)


class Project:
    """Implements broker/source.ProjectInfo."""

    def __init__(self, checkout: Checkout, tasks: Registry[Any], take_over: str | None = None) -> None:
        self.name = checkout.name
        self.tasks = tasks
        self._path = checkout.path
        self._take_over = take_over
        self._claims: dict[str, str] = {}

    def owns(self, name: str) -> bool:
        """Return whether the project that a message names is this one."""
        if name in (self.name, self._take_over):
            return True
        prefixes = [part.removesuffix(ANY) if part.endswith(ANY) else f"{part}/" for part in name.split("/")]
        parts = [f"{part}/" for part in self._path.split("/")]
        return len(parts) == len(prefixes) and all(map(str.startswith, parts, prefixes))

    def claim(self, task: str) -> str:
        """Return the claim header for a message of ``task``."""
        if task not in self.tasks:
            return str(ProjectClaim(self.name, BY_NAME))
        if task not in self._claims:
            self._claims[task] = str(ProjectClaim(self.name, NO_CODE if _is_stub(self.tasks[task].run) else HAS_CODE))
        return self._claims[task]


def project_name(path: str) -> str:
    """Return ``path`` with release directories replaced by ``*``, so all releases of a project share one name."""
    parts = path.split("/")
    for number, part in enumerate(parts[:-1]):
        found = _RELEASE.fullmatch(part)
        if number and parts[number - 1] == RELEASES:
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


def _is_stub(function: Any) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and _shape(code) in _STUB_SHAPES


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
