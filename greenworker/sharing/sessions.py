"""Finds the tasks that use a global SQLAlchemy Session. Concurrent runs would commit or drop each other's rows."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable
from typing import Any

from greenworker.sharing import objects
from greenworker.sharing.hazards import SESSION, Hazard, locate
from greenworker.sharing.source import ACCEPTED, ProjectCode, module_of


def check_session(project: ProjectCode, session: Any, task: str, report: Callable[[Hazard], object]) -> None:
    """Report a Session that has outlived a run, if the calling code has it in a global or in an attribute of one."""
    for frame in project.frames(sys._getframe(1)):
        if ACCEPTED.search(linecache.getline(frame.f_code.co_filename, frame.f_lineno)):
            return
        if expression := _expression_for(session, frame.f_globals.copy()):
            place = locate(frame.f_code, module_of(frame), frame.f_lineno)
            report(Hazard(task, SESSION, expression, True, False, *place))
            return


def _expression_for(session: Any, variables: dict[str, Any]) -> str | None:
    for name, value in variables.items():
        if value is session:
            return name
        attributes = vars(value) if type(value) is type else objects.attributes_of(value)
        for attribute, inner in list(attributes.items()):
            if inner is session and not (objects.is_private(value) or objects.is_task(value)):
                return f"{name}.{attribute}"
    return None
