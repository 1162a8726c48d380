"""The settings that no longer exist, each with what to write instead. They are refused like any unknown name."""

from __future__ import annotations

_ADVICE = {
    "begins_green": (
        "it is now called thread_safe, with the flag --thread-safe and the variable GREENWORKER_TASK_THREAD_SAFE"
    ),
    "min_concurrency": (
        "it has been removed. Set concurrency to the number of tasks at once that your services take, and in a "
        "prefork project set children to the number that you had here"
    ),
    "watch_shared_state": "it has been removed, because the worker examines no tasks. Delete it",
}


def advice_for_removed(name: str) -> str:
    """Return what to do about a key, variable or flag that names a removed setting, or "" for any other name."""
    key = name.lower().replace("-", "_")
    return next((advice for removed, advice in _ADVICE.items() if key.endswith(removed)), "")
