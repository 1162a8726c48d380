"""Puts the outcome of a command from the dashboard into words."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from greenworker.control.diagnosis.model import listing
from greenworker.protocol.control_state import lacks_queue

MAX_TEXTS = 5
# How a node says that it has no such task
_NO_TASK = ("terminate: tasks unknown", "0 running task(s) ", "no task on this node matches ")


def describe_replies(
    command: str, replies: Mapping[str, Any], silent: Collection[str], *, is_stored: bool = False
) -> str:
    """Return each different reply with its nodes, errors first, and name the ``silent`` nodes.

    ``is_stored`` means that the broker keeps the command for the nodes that have missed it.
    """
    done: dict[str, list[str]] = {}
    failed: dict[str, list[str]] = {}
    for node, reply in replies.items():
        match reply:
            case {"ok": text}:
                done.setdefault(str(text), []).append(node)
            case {"error": text} if not lacks_queue(reply):
                is_unknown = text == f"KeyError({command!r})"  # as Celery's nodes put it
                failed.setdefault("this command is not supported" if is_unknown else str(text), []).append(node)
    if any(not text.startswith(_NO_TASK) for text in done):  # then it is no news that another node lacks the task
        done = {text: nodes for text, nodes in done.items() if not text.startswith(_NO_TASK)}
        failed = {text: nodes for text, nodes in failed.items() if not text.startswith(_NO_TASK)}
    texts = [f"Failed on {listing(nodes)}: {text}" for text, nodes in failed.items()][:MAX_TEXTS]
    for text, nodes in list(done.items())[:MAX_TEXTS]:
        texts.append(f"{text} ({len(nodes)} {'node' if len(nodes) == 1 else 'nodes'})")
    if silent and is_stored:
        texts.append(f"No reply from {listing(silent)}. A greenworker node applies the command when it returns")
    elif silent:
        texts.append(f"No reply from {listing(silent)}, where the command may have had no effect")
    return ". ".join(texts)


def describe_revoke(count: int, answer: Mapping[str, Any], silent: Collection[str]) -> str:
    """Say what has become of ``count`` revoked tasks. ``answer`` is that of the worker's query ``terminate``."""
    errors = {node: reply for node, reply in answer["replies"].items() if "error" in (reply or {})}
    subject = "The task" if count == 1 else "Each task"
    if answer["still_running"] or answer["unconfirmed"] or errors:
        outcome = f"{subject} is revoked, so it will not start again"
    elif answer["nodes"]:
        outcome = "The task was terminated" if count == 1 else "The running tasks were terminated"
        outcome += ", and will not run again"
    else:
        outcome = f"{subject} is revoked, so it will not start. No worker that replied was running it"
    return sentences(outcome, describe_unconfirmed(answer), describe_replies("revoke", errors, silent))


def describe_unconfirmed(answer: Mapping[str, Any]) -> str:
    """Name the nodes that were told to stop a task, and may not have."""
    if not answer["unconfirmed"]:
        return ""
    return f"It may still be running on {listing(answer['unconfirmed'])}, which did not confirm its end"


def describe_change(count: int, noun: str, verb: str, skipped: Mapping[str, int]) -> str:
    """Say how many failed tasks or dead letters were sent again or deleted, and why others were not."""
    if not count and not skipped:
        return f"Nothing was {verb}: what you chose is no longer kept. It was already sent again, deleted, or expired"
    done = f"{count} {noun}{'' if count == 1 else 's'} {verb}"
    return "; ".join([done, *(f"{number} skipped: {why}" for why, number in skipped.items())])


def sentences(*texts: str) -> str:
    """Join those of the texts that are not empty."""
    return ". ".join(filter(None, texts))
