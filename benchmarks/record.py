"""What was measured, kept in docs/explanation/performance.json.

A cell can be measured anew, and the others stay as they are.
"""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from benchmarks.trial import Figures
from tests.support.worker import REPOSITORY

FILE = REPOSITORY / "docs" / "explanation" / "performance.json"


@dataclass(slots=True)
class Rounds:
    """All rounds of one contender. ``failed`` says why one of them did not end, and was the last."""

    version: str
    command: str
    figures: list[Figures] = field(default_factory=list)
    failed: str = ""
    openssl: str = ""

    def medians(self) -> Figures:
        """Empty where nothing was measured."""
        return {name: median(each[name] for each in self.figures) for name in (self.figures or [{}])[0]}


@dataclass(slots=True)
class Measured:
    """One cell: when and where it was measured, and what came of it for each contender."""

    date: str
    machine: str
    revision: str
    contenders: dict[str, Rounds] = field(default_factory=dict)

    @classmethod
    def here(cls) -> Measured:
        """A new one, on this machine."""
        return cls(datetime.now(UTC).date().isoformat(), machine(), revision())

    def medians(self) -> dict[str, Figures]:
        """Those of all contenders that were measured."""
        return {name: rounds.medians() for name, rounds in self.contenders.items() if rounds.figures}


def read(path: Path = FILE) -> dict[str, Measured]:
    """All cells measured so far."""
    if not path.exists():
        return {}
    cells = json.loads(path.read_text())
    return {
        name: Measured(**{**cell, "contenders": {who: Rounds(**rounds) for who, rounds in cell["contenders"].items()}})
        for name, cell in cells.items()
    }


def write(cells: dict[str, Measured], path: Path = FILE) -> None:
    path.write_text(json.dumps({name: asdict(cell) for name, cell in cells.items()}, indent=1) + "\n")


def machine() -> str:
    """Processor, memory and software of this machine, in a line."""
    model = re.search(r"model name\s*:\s*(.*)", Path("/proc/cpuinfo").read_text())
    gigabytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1e9
    parts = [
        f"{os.cpu_count()} cores of {model[1] if model else platform.machine()}",
        f"{gigabytes:.0f} GB of memory",
        platform.freedesktop_os_release()["PRETTY_NAME"],
        f"Python {platform.python_version()}",
        f"RabbitMQ {_installed('rabbitmq-server')}",
        f"Redis {_installed('redis-server')}",
    ]
    return ", ".join(parts)


def revision() -> str:
    """The commit that is measured, or nothing where there is no git."""
    return _output("git", "-C", str(REPOSITORY), "rev-parse", "--short", "HEAD")


def _installed(package: str) -> str:
    """A Debian package's version, without Debian's part of it."""
    version = _output("dpkg-query", "-W", "-f", "${Version}", package)
    return re.sub(r"^\d+:|[-+].*$", "", version) or "(version unknown)"


def _output(*command: str) -> str:
    """What a command prints; nothing where it fails or is not installed."""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=10.0, check=True).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return ""
