"""Says what a command of ``greenworker control`` has done, where the nodes' replies do not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from greenworker.app.remote.aftermath import await_terminations, unknown_ids
from greenworker.app.remote.control import Control, revoked_by
from greenworker.app.remote.survey import reply_timeout
from greenworker.cli.output import escape_control_chars, one_line, print_stderr, warn

MAX_WARNINGS = 10  # about ids


def report_stopping(
    control: Control, command: str, arguments: Mapping[str, Any], replies: Mapping[str, Any], timeout: float
) -> bool:
    """Name the revoked ids that no node knows, and the terminated tasks that run on. Return False if any does."""
    timeout = reply_timeout(timeout)
    revoked = revoked_by(command, arguments)
    with control.connected() as connected:
        if revoked is not None and revoked.ids:
            _warn_about_ids(unknown_ids(connected, list(revoked.ids), list(replies), timeout))
        found = await_terminations(connected, command, arguments, replies, timeout)
    if found.unconfirmed:
        nodes = one_line(", ".join(found.unconfirmed))
        warn("control", f"{nodes} did not say whether the tasks have ended; see greenworker inspect active")
    for text in found.still_running:
        print_stderr(f"greenworker control: {escape_control_chars(text)}")
    return not found.still_running


def _warn_about_ids(unknown: Mapping[str, Sequence[str]]) -> None:
    """An unknown id is no error, because its task may still wait in a queue."""
    likely_mistakes_first = sorted(unknown, key=lambda task_id: not unknown[task_id])
    for task_id in likely_mistakes_first[:MAX_WARNINGS]:
        text = f"no task that these workers hold or remember has the id {task_id}."
        if unknown[task_id]:
            text += f" It is the start of {', '.join(unknown[task_id])}, but a revoke needs the whole id."
        else:
            text += " The revoke covers a waiting task or a workflow only if this is its whole id."
        warn("control", one_line(text))
    if len(unknown) > MAX_WARNINGS:
        warn("control", f"nor do they know {len(unknown) - MAX_WARNINGS:,} more of the ids")
