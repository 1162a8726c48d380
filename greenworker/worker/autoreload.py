"""The autoreload step, for development: restarts the worker when a module or INI file changes (``--reload``).

A separate process imports the new code first. While that fails, the worker keeps running its current code. If the code
breaks later, while the worker is finishing its tasks, the restarted process waits until it can be imported.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import sys
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.threads import LoopThread
from greenworker.bootsteps import Step
from greenworker.errors import SettingsError
from greenworker.worker.process.restart import Preflight

if TYPE_CHECKING:
    from greenworker.worker.controller import WorkController

logger = logging.getLogger(__name__)

RELOAD_POLL_INTERVAL = 0.25  # seconds; long enough for an editor that writes a file in several steps
STOP_TIMEOUT = 5.0


def project_files() -> set[str]:
    """Return the files of all currently imported modules, except those of installed packages."""
    import sysconfig  # lazy: few workers use --reload

    installed = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib", "purelib", "platlib"))
    files = {getattr(module, "__file__", None) or "" for module in list(sys.modules.values())}
    return {
        file
        for file in files
        if file.endswith(".py") and not file.startswith(installed) and f"{os.sep}dist-packages{os.sep}" not in file
    }


class FileWatcher:
    """Detects changes to the project's files."""

    def __init__(self, config_files: Iterable[str] = ()) -> None:
        self._config_files = set(config_files)
        self._directories: set[str] = set()
        self._changes: Iterator[Any] = iter(())

    def poll(self, *, new_modules: bool = False) -> set[str]:
        """Return the project files that changed since the last call. Blocks for at most 2 ms, so it is greenlet-safe.

        With ``new_modules``, include neighbouring Python files that this process has not imported. Raise OSError or
        RuntimeError if the OS does not allow watching.
        """
        files = project_files() | self._config_files
        directories = {os.path.dirname(file) for file in files}  # noqa: PTH120 - a thousand Paths cost 5 ms
        if not directories <= self._directories:  # a task has imported more modules
            self._directories = directories
            existing = [directory for directory in directories if os.path.isdir(directory)]  # noqa: PTH112
            self._changes = _watch(*existing, watch_filter=None, recursive=False)
        changed = {path for _, path in next(self._changes)}
        return {path for path in changed if path in files or (new_modules and path.endswith(".py"))}


def watch_tree(directory: str) -> Iterator[Any]:
    """Watch the Python files under ``directory``. Each item is the set of changes since the previous one, maybe empty.

    Raise OSError or RuntimeError if the OS does not allow watching.
    """
    from watchfiles import PythonFilter

    changes = _watch(directory, watch_filter=PythonFilter())
    next(changes)  # start watching
    return changes


def _watch(*directories: str, **options: Any) -> Iterator[Any]:
    """Return watchfiles' iterator of changes, set to poll for 1 ms (``rust_timeout``) instead of blocking."""
    from watchfiles import watch

    return watch(*directories, debounce=1, step=1, rust_timeout=1, yield_on_timeout=True, **options)


class Autoreload(Step["WorkController"]):
    """Restarts the worker when a project module or an INI file changes, with ``--reload``.

    It only asks the worker to stop: ``cli/run_worker`` then starts the new process.
    """

    name: ClassVar[str] = "autoreload"

    def include_if(self, parent: WorkController) -> bool:
        return parent.settings.worker.reload

    def create(self, parent: WorkController) -> None:
        if importlib.util.find_spec("watchfiles") is None:
            raise SettingsError(["[worker] reload needs the watchfiles package: pip install watchfiles"])
        logging.getLogger("watchfiles").setLevel(logging.WARNING)  # it logs every changed file
        self._watch = FileWatcher(parent.settings.files)
        self._thread = LoopThread("autoreload", lambda: self._serve(parent))
        self._preflight = Preflight(parent.spawn_preflight)

    def start(self, parent: WorkController) -> None:
        try:
            self._watch.poll()  # start watching
        except (OSError, RuntimeError) as exc:
            raise SettingsError([f"[worker] reload: the project's files cannot be watched: {exc}"]) from exc
        self._thread.start()

    def stop(self, parent: WorkController) -> None:
        self._thread.stop(0.0)  # first, or it would start another preflight check
        self._preflight.stop()
        self._thread.stop(STOP_TIMEOUT)

    def _serve(self, parent: WorkController) -> None:
        changed: set[str] = set()
        failed = False  # the new code cannot be imported; the error may be in a new module
        while not self._thread.pause(RELOAD_POLL_INTERVAL):
            try:
                found = self._watch.poll(new_modules=failed)
            except (OSError, RuntimeError):
                logger.exception("Autoreload stopped: the project's files cannot be watched")
                return
            changed |= found
            if changed and not found:
                names = ", ".join(sorted(os.path.relpath(file) for file in changed))
                changed.clear()
                if self._reload(parent, names):
                    return
                failed = True

    def _reload(self, parent: WorkController, changed: str) -> bool:
        """Restart the worker if the new code can be imported. Return True if this worker is stopping."""
        problem = self._preflight.run()
        if self._thread.stopping:
            return True
        if problem is not None:
            logger.error("%s changed but failed to load; the worker keeps running the old code:\n%s", changed, problem)
            return False
        logger.warning("%s changed: restarting once running tasks have finished", changed)
        parent.restart()
        return True
