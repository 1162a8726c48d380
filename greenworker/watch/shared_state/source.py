"""Tells the project's code from that of libraries, and reads the source of its functions without importing anything."""

from __future__ import annotations

import inspect
import linecache
import re
import tokenize
from collections.abc import Iterable, Iterator
from functools import lru_cache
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
    # The second is for a generic function: ``def first[T](...)``.
    openings = (f"def {code.co_name}(", f"def {code.co_name}[")
    try:
        lines = _read_lines(code.co_filename)
        # ``co_firstlineno`` may be the line of a decorator, so we take the first matching ``def`` from there on.
        for index in range(code.co_firstlineno - 1, len(lines)):
            text = lines[index].lstrip().removeprefix("async ")
            if text.startswith(openings):
                return FunctionSource(line=index + 1, text="".join(inspect.getblock(lines[index:])))
    except TimeoutError:
        # This is an OSError too, but it comes from the task's own signal handler, so the task has to get it.
        raise
    except (OSError, SyntaxError, ValueError, tokenize.TokenError):
        return None  # The file is gone, or has been replaced since its import.
    return None


@lru_cache(maxsize=8)  # linecache would keep the whole project in memory
def _read_lines(path: str) -> list[str]:
    with tokenize.open(path) as file:
        return file.readlines()
