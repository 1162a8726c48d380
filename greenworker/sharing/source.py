"""Tells the project's code from that of libraries, and reads the source of its functions without importing anything."""

from __future__ import annotations

import inspect
import re
import sys
import tokenize
import zlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from types import FrameType
from typing import NamedTuple

NEVER_THE_PROJECT = frozenset({"greenworker", "celery", "kombu"})
STANDARD_LIBRARY = str(Path(tokenize.__file__).parent)
ACCEPTED = re.compile(r"#\s*greenworker:\s*shared\b")
TEST_MODULE = re.compile(r"(^|\.)(conftest|tests?|test_\w+|\w+_tests?)($|\.)")


class ProjectCode:
    """Everything outside site-packages, and the installed packages that define tasks. Tests are left out."""

    def __init__(self, task_modules: Iterable[str]) -> None:
        self.task_modules = frozenset(task_modules)
        self._packages = {module.partition(".")[0] for module in self.task_modules}

    def owns(self, frame: FrameType) -> bool:
        return self.owns_module(module_of(frame), frame.f_code.co_filename)

    def owns_module(self, module: str, path: str) -> bool:
        package = module.partition(".")[0]
        if package in NEVER_THE_PROJECT or path.startswith("<"):
            return False
        is_installed = "-packages" in path or path.startswith(STANDARD_LIBRARY)
        if is_installed and package not in self._packages:
            return False
        return module in self.task_modules or not TEST_MODULE.search(module)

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


def module_of(frame: FrameType) -> str:
    name = frame.f_globals.get("__name__")
    return name if type(name) is str else ""


def find_functions(path: str, name: str, start: int = 1) -> Iterator[FunctionSource]:
    """Yield the functions of this name in a file, from line ``start`` on. An unreadable file has none."""
    try:
        lines = _read_lines(path)
        for index in range(start - 1, len(lines)):
            if lines[index].lstrip().removeprefix("async ").startswith((f"def {name}(", f"def {name}[")):
                yield FunctionSource(index + 1, "".join(inspect.getblock(lines[index:])))
    except TimeoutError:  # from a signal handler of the task
        raise
    except (OSError, SyntaxError, ValueError, tokenize.TokenError):
        return


@lru_cache(maxsize=8)  # linecache would keep the whole project in memory
def _read_lines(path: str) -> list[str]:
    with tokenize.open(path) as file:
        return file.readlines()


def find_module(module: str) -> str | None:
    """Return the file of a module, which need not have been imported. Each deploy may put it into another folder."""
    if path := getattr(sys.modules.get(module), "__file__", None):
        return str(path)
    package, *rest = module.split(".")
    folders = getattr(sys.modules.get(package), "__path__", None) or [Path(each, package) for each in sys.path]
    paths = (f"{Path(folder, *rest)}{ending}" for folder in folders for ending in (".py", "/__init__.py"))
    return next((path for path in paths if Path(path).is_file()), None)
