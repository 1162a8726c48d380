"""The node name that Celery's worker would have with the same flags."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from greenworker.base.node_names import celery_node_name, node_name
from greenworker.settings.model import Settings
from greenworker.settings.table import INSTANCE_VARIABLE


def name_in_celery(settings: Settings, environ: Mapping[str, str]) -> str:
    """Return the name of a Celery project's node, or "" if it is the same as in any other project.

    An installed service keeps its instance's name, because it starts beside the Celery worker that it replaces.
    """
    host = socket.gethostname()
    if settings.origin("worker", "name").is_default:
        return "" if environ.get(INSTANCE_VARIABLE) else celery_node_name("", host)
    name = celery_node_name(settings.worker.name, host)
    return "" if name == node_name(settings.worker.name, host) else name
