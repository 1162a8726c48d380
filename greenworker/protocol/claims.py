"""The header that names a task's project, for brokers that several projects share.

Its value is ``CODE PROJECT``: what the sender knows of the task, and the project's name. Any CODE but the two that
say otherwise means that the sender has the task's code.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.base.records import record

CLAIM_HEADER = "x-greenworker-project"
HAS_CODE = "+"
NO_CODE = "-"  # the sender only declares the task, with an empty function
BY_NAME = "?"  # the sender has only the task's name
MAX_CLAIM_BYTES = 5_000  # a path can be up to 4,096 bytes long


@record
class ProjectClaim:
    """A sender's claim that a task belongs to ``project``."""

    project: str
    code: str

    @property
    def has_code(self) -> bool:
        return self.code not in (NO_CODE, BY_NAME)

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
