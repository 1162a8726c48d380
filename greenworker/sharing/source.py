"""Tells the project's code from that of libraries, and reads the source of its functions without importing anything."""

from __future__ import annotations

import importlib.util
import inspect
import linecache
import re
import sys
import tokenize
import zlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from importlib.machinery import all_suffixes
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

NEVER_THE_PROJECT = frozenset({"greenworker", "celery", "kombu"})
STANDARD_LIBRARY = str(Path(tokenize.__file__).parent)
# With this comment, the user says that a line shares its value on purpose.
ACCEPTING_COMMENT = re.compile(r"#\s*greenworker:\s*shared\b")
TEST_MODULE = re.compile(r"(^|\.)(conftest|tests?|test_\w+|\w+_tests?)($|\.)")


class ProjectCode:
    """Everything outside site-packages, and the installed packages that define tasks. Tests are left out."""

    def __init__(self, task_modules: Iterable[str]) -> None:
        self.task_modules = frozenset(task_modules)
        self._task_packages = {package_of(module) for module in self.task_modules}

    def owns(self, frame: FrameType) -> bool:
        return self.owns_module(module_of(frame), frame.f_code.co_filename)

    def owns_module(self, module: str, path: str) -> bool:
        """Return whether the module with this name and file belongs to the project."""
        package, _, _ = module.partition(".")
        has_no_file = path.startswith("<")  # such as "<string>" or "<frozen os>"
        if package in NEVER_THE_PROJECT or has_no_file:
            return False
        # "-packages" matches both site-packages and Debian's dist-packages.
        is_installed = "-packages" in path or path.startswith(STANDARD_LIBRARY)
        if is_installed and package not in self._task_packages:
            return False
        if module in self.task_modules:  # even if it is named like a test
            return True
        return not TEST_MODULE.search(module)

    def frames(self, frame: FrameType | None) -> Iterator[FrameType]:
        """Yield the project's part of a stack, from ``frame`` outwards."""
        while frame is not None:
            if self.owns(frame):
                yield frame
            frame = frame.f_back


class FunctionSource(NamedTuple):
    """The text of a function, from its ``def`` on ``line``."""

    line: int
    text: str

    @property
    def checksum(self) -> int:
        return zlib.crc32(self.text.encode())

    def numbered_lines(self) -> dict[int, str]:
        """Return the text of each line, by its number in the file."""
        return dict(enumerate(self.text.split("\n"), start=self.line))

    def accepted_lines(self) -> set[int]:
        """Return the numbers of the lines with the comment ``# greenworker: shared``."""
        lines = self.numbered_lines()
        return {number for number, text in lines.items() if ACCEPTING_COMMENT.search(text)}


def is_at_accepted_line(frame: FrameType) -> bool:
    """Return whether the line that a frame is running has the comment ``# greenworker: shared``."""
    text = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    return bool(ACCEPTING_COMMENT.search(text))


def package_of(dotted_name: str) -> str:
    """Return "shop" for "shop.billing.tasks"."""
    package, _, _ = dotted_name.partition(".")
    return package


def module_of(frame: FrameType) -> str:
    name = frame.f_globals.get("__name__")
    return name if type(name) is str else ""


def source_of(code: CodeType) -> FunctionSource | None:
    """Return the source of a function without its decorators, or None if it cannot be read."""
    # ``co_firstlineno`` may be the line of a decorator, so we take the first matching ``def`` from there on.
    candidates = find_functions(code.co_filename, code.co_name, start=code.co_firstlineno)
    return next(candidates, None)


def find_functions(path: str, name: str, start: int = 1) -> Iterator[FunctionSource]:
    """Yield the functions of this name in a file, from line ``start`` on. An unreadable file has none."""
    openings = (f"def {name}(", f"def {name}[")  # The second is for a generic function: ``def first[T](...)``.
    try:
        lines = _read_lines(path)
        for index in range(start - 1, len(lines)):
            text = lines[index].lstrip().removeprefix("async ")
            if text.startswith(openings):
                block = inspect.getblock(lines[index:])
                yield FunctionSource(line=index + 1, text="".join(block))
    except TimeoutError:
        # This is an OSError too, but it comes from the task's own signal handler, so the task has to get it.
        raise
    except (OSError, SyntaxError, ValueError, tokenize.TokenError):
        return  # The file is gone, or has been replaced since its import.


@lru_cache(maxsize=8)  # linecache would keep the whole project in memory
def _read_lines(path: str) -> list[str]:
    with tokenize.open(path) as file:
        return file.readlines()


def find_module(module: str) -> str | None:
    """Return the file of a module, which need not have been imported. Each deploy may put it into another folder."""
    imported_file = getattr(sys.modules.get(module), "__file__", None)
    if imported_file:
        return str(imported_file)
    # For a dotted name, find_spec would import the parent packages, and so run the project's code.
    package, *submodules = module.split(".")
    package_folders = getattr(sys.modules.get(package), "__path__", None)
    if not package_folders:  # The package has not been imported either, or it is a single file.
        try:
            spec = importlib.util.find_spec(package)  # An editable install may be known only to an import hook.
        except (ImportError, ValueError):  # A hook refuses it, or it is a generated module.
            return None
        if spec is None:
            return None
        if not submodules:
            return spec.origin
        package_folders = spec.submodule_search_locations or []
    for folder in package_folders:
        stem = Path(folder, *submodules)
        paths = [f"{start}{suffix}" for start in (stem / "__init__", stem) for suffix in all_suffixes()]
        for path in paths:
            if Path(path).is_file():
                return path
    return None
