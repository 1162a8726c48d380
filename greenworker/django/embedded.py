"""Creates the embedded broker's files for a Django project, which may enqueue before any worker has run.

Other producers leave that to the worker, in case they have the wrong path. Here the project's settings give both the
same one, and even ``manage.py migrate`` may enqueue.
"""

from __future__ import annotations

import logging
import os
from contextlib import closing
from pathlib import Path

from greenworker.app.client import Client
from greenworker.app.services import limit_store, results_store
from greenworker.base.platforms import IS_LINUX
from greenworker.broker.sqlite.store import QueueStore
from greenworker.settings.urls import database_path, is_embedded

logger = logging.getLogger(__name__)


def create_embedded_files(app: Client) -> None:
    """Create the broker, result and limit files that are missing. Raise StateFolderError or a store's error."""
    settings = app.settings
    if not is_embedded(settings.broker.url):
        return
    path = database_path(settings.broker.url[0])
    if not _may_create_in(path.parent):
        return
    if not path.exists():
        logger.warning("Creating the embedded broker %s. Tasks wait there until you run: greenworker worker", path)
    QueueStore(path, create=True, file_group=settings.broker.file_group).close()
    if settings.results.url and is_embedded((settings.results.url,)):
        results = results_store(settings, lambda: app.publisher, create=True)
        results.start()
        results.stop()
    if limits := limit_store(settings, create=True):  # for ``unique``, which a task that is imported later may have
        with closing(limits):
            limits.acquire([])  # it opens its file on first use


def _may_create_in(directory: Path) -> bool:
    """Return False for another user's directory: that user's worker could not write to our files."""
    if not IS_LINUX:  # no worker runs there
        return True
    try:
        owner = directory.stat().st_uid
    except FileNotFoundError:
        return True
    except OSError:  # opening the broker explains the problem
        return False
    return owner in {os.geteuid(), 0} and os.access(directory, os.W_OK)
