"""Prints requirements, one on each line: those of the named dependency group, or else all, including the package's.

It runs before anything is installed, so it uses only the standard library. pip can install a group only from 25.1 on,
which is newer than the one that comes with Python 3.12.
"""

import configparser
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]


def requirements(group: str | None = None) -> list[str]:
    """Return the requirements, sorted and without duplicates."""
    if group:
        return sorted(set(_expand(group)))
    setup = configparser.ConfigParser()
    setup.read(REPOSITORY / "setup.cfg")
    extras = setup["options.extras_require"].values()
    found = {line for text in (setup["options"]["install_requires"], *extras) for line in text.splitlines() if line}
    return sorted(found.union(*map(_expand, _groups())))


def _groups() -> dict[str, list[str | dict[str, str]]]:
    return tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["dependency-groups"]


def _expand(group: str) -> Iterator[str]:
    for entry in _groups()[group]:
        if isinstance(entry, str):
            yield entry
        else:
            yield from _expand(entry["include-group"])


if __name__ == "__main__":
    print(*requirements(*sys.argv[1:]), sep="\n")
