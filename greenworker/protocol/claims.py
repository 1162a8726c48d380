"""The header that says which project a task belongs to, where several projects may share a broker.

Its text is ``CODE PROJECT``: a digest of the code that the sender knows as the task, and the project's name.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.base.records import record

CLAIM_HEADER = "x-greenworker-project"
NO_CODE = "-"  # the sender has no code for the task, only its name and arguments
MOST_BYTES = 5_000  # a path has up to 4,096


@record
class Claim:
    """The task is one of ``project``."""

    project: str
    code: str

    def __str__(self) -> str:
        return f"{self.code} {self.project}"


def read_claim(headers: Mapping[str, Any]) -> Claim | None:
    """The claim in a message's headers; None if there is none that can be read."""
    text = headers.get(CLAIM_HEADER)
    if not isinstance(text, str) or len(text) > MOST_BYTES or "\0" in text:
        return None
    code, _, project = text.partition(" ")
    try:
        text.encode()
    except UnicodeEncodeError:
        return None
    return Claim(project, code) if code and project else None
