"""The sections [worker NAME], and the settings that each named worker gets from its own.

A section's keys are settings of [worker] and [task]. They override those sections and the environment, and flags
override them in turn. This module is imported before monkey-patching.
"""

from __future__ import annotations

from dataclasses import fields, make_dataclass
from typing import Any

from greenworker.settings.kinds import optional
from greenworker.settings.model import TaskSettings
from greenworker.settings.worker import WorkerSettings

SECTION = "worker"
NAME_PATTERN = r"[A-Za-z0-9][\w.-]{0,99}"  # it becomes part of a node name
# The section that each key stands for. All others concern the import or the whole service.
KEYS = {
    **dict.fromkeys(("queues", "exclude_queues", "queue_order", "name", "pool", "processes", "nice"), "worker"),
    **dict.fromkeys(("concurrency", "autoscale", "children", "database_connections"), "worker"),
    **dict.fromkeys(("prefetch_multiplier", "disable_prefetch", "keep_context", "shutdown_timeout"), "worker"),
    **dict.fromkeys(("max_tasks_per_child", "max_memory_per_child", "max_tasks", "max_memory", "max_age"), "worker"),
    **dict.fromkeys(("isolation", "soft_time_limit", "time_limit"), "task"),
}
NAMED_AFTER_SECTION = {"queues": "{}", "name": "{}@%h"}  # these are never inherited

DESCRIPTION = """One of several workers that a single service runs, each with its own queues and slots.

[worker NAME] sections can only be set in INI files. See docs/how-to/named-workers.md.
"""


def _field(key: str, section: str) -> tuple[str, Any, Any]:
    model = WorkerSettings if section == "worker" else TaskSettings
    (spec,) = (each.metadata["spec"] for each in fields(model) if each.name == key)
    default = NAMED_AFTER_SECTION[key].format("NAME") if key in NAMED_AFTER_SECTION else "inherited"
    return key, Any, optional(spec.kind, f"Overrides [{section}] {key}.", default_note=default)


NamedWorkerSettings = make_dataclass(
    "NamedWorkerSettings",
    [_field(key, section) for key, section in KEYS.items()],
    namespace={"__doc__": DESCRIPTION},
    frozen=True,
    slots=True,
)
