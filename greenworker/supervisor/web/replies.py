"""Puts the nodes' replies to a command from the dashboard into words."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from greenworker.control.diagnosis.model import listing

MAX_TEXTS = 5


def describe_replies(command: str, replies: Mapping[str, Any], silent: Collection[str]) -> str:
    """Return each different reply with its nodes, errors first, and name the ``silent`` nodes."""
    done: dict[str, list[str]] = {}
    failed: dict[str, list[str]] = {}
    for node, reply in replies.items():
        match reply:
            case {"ok": text}:
                done.setdefault(str(text), []).append(node)
            case {"error": text}:
                is_unknown = text == f"KeyError({command!r})"  # as Celery's nodes put it
                failed.setdefault("this command is not supported" if is_unknown else str(text), []).append(node)
    if any(not _is_unconcerned(text) for text in done):
        done, failed = ({text: each[text] for text in each if not _is_unconcerned(text)} for each in (done, failed))
    texts = [f"Failed on {listing(nodes)}: {text}" for text, nodes in failed.items()][:MAX_TEXTS]
    for text, nodes in list(done.items())[:MAX_TEXTS]:
        texts.append(f"{text} ({len(nodes)} {'node' if len(nodes) == 1 else 'nodes'})")
    if silent:
        texts.append(f"No reply from {listing(silent)}, where the command may have had no effect")
    return ". ".join(texts)


def _is_unconcerned(reply: str) -> bool:
    """Return whether a node only says that it lacks the queue or the task. That is no news if another has it."""
    return " is not consumed here" in reply or reply == "terminate: tasks unknown"
