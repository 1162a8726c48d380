"""The Autoreload step, for development: restarts the worker when a module of the project has changed (``--reload``).

The new code is first imported by a process of its own. As long as that fails, the worker goes on with the code it has.
If the code breaks later, while the worker finishes its tasks, the restarted process waits for code that it can import.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.threads import LoopThread
from greenworker.bootsteps import Step
from greenworker.errors import SettingsError
from greenworker.worker.process.restart import Trial

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

LOOK_INTERVAL = 0.25  # seconds; long enough for an editor that writes a file in several steps
STOP_TIMEOUT = 5.0


def project_files() -> set[str]:
    """The files of all modules that are imported now, except those of installed packages."""
    import sysconfig  # here, for few workers reload

    installed = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib", "purelib", "platlib"))
    files = {getattr(module, "__file__", None) or "" for module in list(sys.modules.values())}
    return {
        file
        for file in files
        if file.endswith(".py") and not file.startswith(installed) and f"{os.sep}dist-packages{os.sep}" not in file
    }


class Watch:
    """Finds files of the project that have changed."""

    def __init__(self) -> None:
        self._folders: set[str] = set()
        self._changes: Iterator[Any] = iter(())

    def look(self, *, new_modules: bool = False) -> set[str]:
        """The project's files that have changed since the last look. Waits for 2 ms at most, so a green thread can call
        it.

        With ``new_modules``, also Python files beside them that this process has not imported.
        Raises OSError or RuntimeError if the system does not let us watch.
        """
        files = project_files()
        folders = {os.path.dirname(file) for file in files}  # noqa: PTH120 - a thousand Paths cost 5 ms
        if not folders <= self._folders:  # a task has imported more modules
            self._folders = folders
            there = [folder for folder in folders if os.path.isdir(folder)]  # noqa: PTH112
            self._changes = _watch(*there, watch_filter=None, recursive=False)
        changed = {path for _, path in next(self._changes)}
        return {path for path in changed if path in files or (new_modules and path.endswith(".py"))}


def changes_below(folder: str) -> Iterator[Any]:
    """Changes of Python files in ``folder`` and below it: at each step those since the last one, perhaps none.

    Raises OSError or RuntimeError if the system does not let us watch.
    """
    from watchfiles import PythonFilter

    changes = _watch(folder, watch_filter=PythonFilter())
    next(changes)  # begin to watch
    return changes


def _watch(*folders: str, **options: Any) -> Iterator[Any]:
    """watchfiles' changes, looked at for 1 ms (``rust_timeout``) instead of waited for."""
    from watchfiles import watch

    return watch(*folders, debounce=1, step=1, rust_timeout=1, yield_on_timeout=True, **options)


class Autoreload(Step["WorkController"]):
    """Starts the worker again when a module of the project has changed, with ``--reload``.

    It only asks the worker to end: ``cli/run_worker`` starts the new process when this worker has ended.
    """

    name: ClassVar[str] = "autoreload"

    def include_if(self, parent: WorkController) -> bool:
        return parent.settings.worker.reload

    def create(self, parent: WorkController) -> None:
        if importlib.util.find_spec("watchfiles") is None:
            raise SettingsError(["[worker] reload needs the package watchfiles: pip install watchfiles"])
        logging.getLogger("watchfiles").setLevel(logging.WARNING)  # it logs every file that changes
        self._watch = Watch()
        self._thread = LoopThread("autoreload", lambda: self._serve(parent))
        self._trial = Trial(parent.try_anew)

    def start(self, parent: WorkController) -> None:
        try:
            self._watch.look()  # begin to watch
        except (OSError, RuntimeError) as exc:
            raise SettingsError([f"[worker] reload: the project's files cannot be watched: {exc}"]) from exc
        self._thread.start()

    def stop(self, parent: WorkController) -> None:
        self._thread.stop(0.0)  # first, or it would begin another trial
        self._trial.stop()
        self._thread.stop(STOP_TIMEOUT)

    def _serve(self, parent: WorkController) -> None:
        changed: set[str] = set()
        failed = False  # whether there is new code that cannot be imported; the fault may be in a new module
        while not self._thread.pause(LOOK_INTERVAL):
            try:
                found = self._watch.look(new_modules=failed)
            except (OSError, RuntimeError):
                logger.exception("Changes are not seen any more: the project's files cannot be watched")
                return
            changed |= found
            if changed and not found:
                names = ", ".join(sorted(os.path.relpath(file) for file in changed))
                changed.clear()
                if self._reload(parent, names):
                    return
                failed = True

    def _reload(self, parent: WorkController, changed: str) -> bool:
        """Restart the worker if the new code can be imported; returns whether this worker ends."""
        fault = self._trial.fault()
        if self._thread.stopping:
            return True
        if fault is not None:
            logger.error("%s changed, but cannot be used, so the worker goes on as it was:\n%s", changed, fault)
            return False
        logger.warning("%s changed: starting again when the running tasks are done", changed)
        parent.restart()
        return True
