"""Loads the Python code that tests run in another process or write into a project: ``tests/programs/``.

The code is kept in files rather than strings, so that ruff and refactoring tools see it. Each test module has a folder
there, and what the programs of a folder share is in its ``common.py``. Snippets of a few lines may stay in the test if
they use only the public API. A program takes its parameters from ``sys.argv`` or the environment, or through ``fill``.
"""

from __future__ import annotations

from pathlib import Path

PROGRAMS = Path(__file__).resolve().parents[1] / "programs"


def load_program(name: str) -> str:
    """Return the source of ``tests/programs/NAME.py``."""
    return (PROGRAMS / f"{name}.py").read_text()


def fill(source: str, **values: object) -> str:
    """Return ``source`` with each string literal ``"$name"`` replaced by the ``repr`` of ``values[name]``."""
    for name, value in values.items():
        placeholder = f'"${name}"'
        assert placeholder in source, f"the program has no {placeholder}"
        source = source.replace(placeholder, repr(value))
    return source
