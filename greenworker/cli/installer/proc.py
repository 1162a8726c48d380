"""Reads what /proc says about another process. Each function raises OSError if that has exited or is hidden."""

from __future__ import annotations

from pathlib import Path


def process_words(pid: int, name: str) -> list[str]:
    """Return the words of a file such as ``cmdline``."""
    return Path(f"/proc/{pid}/{name}").read_bytes().decode(errors="surrogateescape").split("\0")[:-1]


def process_environment(pid: int) -> dict[str, str]:
    """Return the variables with which the process was started."""
    return dict(word.partition("=")[::2] for word in process_words(pid, "environ"))


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
