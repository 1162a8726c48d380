"""The header that names a task's project, for brokers that several projects share.

Its value is ``CODE PROJECT``: a digest of the task's code as the sender knows it, and the project's name.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.base.records import record

CLAIM_HEADER = "x-greenworker-project"
NO_CODE = "-"  # the sender has only the task's name and arguments, not its code
MAX_CLAIM_BYTES = 5_000  # a path can be up to 4,096 bytes long


@record
class ProjectClaim:
    """A sender's claim that a task belongs to ``project``."""

    project: str
    code: str

    def __str__(self) -> str:
        return f"{self.code} {self.project}"


def read_claim(headers: Mapping[str, Any]) -> ProjectClaim | None:
    """Return the claim in a message's headers, or None if it is missing or invalid."""
    text = headers.get(CLAIM_HEADER)
    if not isinstance(text, str) or len(text) > MAX_CLAIM_BYTES or "\0" in text:
        return None
    code, _, project = text.partition(" ")
    try:
        text.encode()
    except UnicodeEncodeError:
        return None
    return ProjectClaim(project, code) if code and project else None
