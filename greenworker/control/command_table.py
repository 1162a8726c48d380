"""The built-in remote-control commands, by name."""

from __future__ import annotations

from collections.abc import Mapping

from greenworker.app.remote.commands import NodeCommand
from greenworker.control import control_commands, inspect_commands

# Aliases used by clients before Celery 5
LEGACY_ALIASES = {
    "dump_active": "active",
    "dump_conf": "conf",
    "dump_reserved": "reserved",
    "dump_revoked": "revoked",
    "dump_schedule": "scheduled",
    "dump_tasks": "registered",
}


CURRENT: Mapping[str, NodeCommand] = {
    command.name: command for command in (*inspect_commands.commands, *control_commands.commands)
}
COMMANDS: Mapping[str, NodeCommand] = {**CURRENT, **{old: CURRENT[name] for old, name in LEGACY_ALIASES.items()}}
