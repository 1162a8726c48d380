"""How this process was started, and how to start it again: in its place, or beside it."""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence

from greenworker.base.records import record
from greenworker.service.early_signals import END_SIGNALS, hold_signals
from greenworker.settings.early import has_place, place_descriptor

REPEATED = "_GREENWORKER_REPEATED"  # set in the environment of a process that was restarted in this way
BEGUN = "_GREENWORKER_BEGUN"  # set for all processes that one command has started, but the first
TRIAL = "_GREENWORKER_TRIAL"  # set in that of a process that is only to find out whether a restart would succeed


@record
class Invocation:
    """How this process was started. Create it before the app is imported, which may change environment and folder."""

    command: tuple[str, ...]
    folder: str
    environ: dict[str, str]

    @classmethod
    def of_this_process(cls) -> Invocation:
        """Record the command line, folder and environment as they are now."""
        return cls((sys.executable, *sys.orig_argv[1:]), _folder(), dict(os.environ))

    @property
    def repeated(self) -> bool:
        """Whether this process was started by ``repeat``."""
        return REPEATED in self.environ

    @property
    def is_trial(self) -> bool:
        """Whether this process was started by ``try_out``."""
        return TRIAL in self.environ

    def try_out(self) -> subprocess.Popen[str]:
        """Start a process like this one, for which ``is_trial`` is True. What it finds is on its standard error.

        Raises OSError.
        """
        return subprocess.Popen(
            self.command,
            cwd=self.folder,
            env={**self.environ, TRIAL: "yes"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=[place_descriptor(self.environ)] if has_place(self.environ) else (),  # else it were a supervisor
            text=True,
            errors="replace",
        )

    def start_another(self, environ: Mapping[str, str], descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
        """Start a process like this one, in a session of its own, with ``environ`` added to its environment.

        It inherits the ``descriptors``. Raises OSError.
        """
        return subprocess.Popen(
            self.command,
            cwd=self.folder,
            env={**self.environ, **environ},
            stdin=subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,
        )

    def repeat(self, environ: Mapping[str, str]) -> None:
        """Replace this process by a new one, with ``environ`` added to its environment. Its threads end, and its open
        files are closed.

        Returns only if a signal has asked this process to end meanwhile, of which the new process would not know.
        """
        ends: list[int] = []
        for signum in END_SIGNALS:
            signal.signal(signum, lambda signum, frame: ends.append(signum))
        atexit._run_exitfuncs()  # exec does not call them, and they may have to end child processes or write buffers
        sys.stdout.flush()
        sys.stderr.flush()
        for signum in END_SIGNALS:
            signal.signal(signum, signal.SIG_DFL)
        if ends:
            return
        os.chdir(self.folder)
        hold_signals()
        os.execve(self.command[0], self.command, {**self.environ, **environ, REPEATED: "yes"})


def _folder() -> str:
    """The current folder, by the name that the caller's shell had for it.

    A symbolic link such as ``current`` may lead to the folder of a newer release when the process is restarted.
    """
    folder, name = os.getcwd(), os.environ.get("PWD", "")  # noqa: PTH109 - for chdir
    try:
        return name if os.path.isabs(name) and os.path.samefile(name, folder) else folder  # noqa: PTH117, PTH121
    except OSError:
        return folder
