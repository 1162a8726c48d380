"""Finds the tasks that use a global SQLAlchemy Session. Concurrent runs would commit or drop each other's rows."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.hazards import SESSION, Hazard, locate_frame
from greenworker.watch.shared_state.source import ProjectCode, is_at_accepted_line


def check_session(project: ProjectCode, session: Any, task: str, report: Callable[[Hazard], object]) -> None:
    """Report a Session that has outlived a run, if the calling code has it in a global or in an attribute of one."""
    for frame in project.frames(sys._getframe(1)):
        if is_at_accepted_line(frame):
            return
        expression = _expression_for(session, frame.f_globals.copy())
        if expression:
            report(Hazard.at(locate_frame(frame), task, SESSION, expression, is_firm=True))
            return


def _expression_for(session: Any, module_globals: dict[str, Any]) -> str | None:
    """Return how a module reaches the session, such as "session" or "db.session", or None if it does not."""
    for name, value in module_globals.items():
        if value is session:
            return name
        is_class = type(value) is type
        attributes = vars(value) if is_class else objects.attributes_of(value)  # The latter is empty for a class.
        for attribute, attribute_value in list(attributes.items()):
            if attribute_value is not session:
                continue
            # Each run has its own attributes on a thread-local, and on a Celery task object.
            is_per_run = objects.is_private_to_run(value) or objects.is_task(value)
            if not is_per_run:
                return f"{name}.{attribute}"
    return None
