"""Shows a Celery project the program name that Celery's command would: some look for "celery" in ``sys.argv[0]``.

Such a project sets itself up as a web process otherwise, and may register no tasks. The name must be there before the
import, but only the import shows the kind of project. So every project that may be Celery's gets it until then.

Restarts and reloads are not affected, because they repeat ``sys.orig_argv``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from greenworker.app.app import App
from greenworker.cli.pool_choice import expects_celery
from greenworker.settings.model import Settings


def load_as_celery(settings: Settings, load: Callable[[], App]) -> App:
    """Return the app that ``load`` imports. A Celery project sees Celery's program name from now on."""
    own_name = sys.argv[0]
    app_name = settings.worker.app or os.environ.get("CELERY_APP") or os.environ.get("APP")
    if expects_celery(app_name):
        sys.argv[0] = str(Path(sys.executable).with_name("celery"))
    app = load()
    if not hasattr(app, "celery"):
        sys.argv[0] = own_name
    return app
