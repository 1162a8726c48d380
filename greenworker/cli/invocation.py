"""Records how this process was started, so that it can re-exec itself or spawn copies."""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence

from greenworker.base.records import record
from greenworker.service.early_signals import SHUTDOWN_SIGNALS, block_signals
from greenworker.settings.early import is_supervised, supervisor_descriptor

REEXEC_VARIABLE = "_GREENWORKER_REPEATED"  # set in the environment of a re-executed process
STARTED_VARIABLE = "_GREENWORKER_BEGUN"  # set for every process of a command except the first
TRIAL_VARIABLE = "_GREENWORKER_TRIAL"  # set for a process that only checks whether a restart would succeed


@record
class Invocation:
    """How this process was started. Create it before importing the app, which may change the environment or the cwd."""

    command: tuple[str, ...]
    cwd: str
    environ: dict[str, str]

    @classmethod
    def current(cls) -> Invocation:
        """Record the current command line, working directory and environment."""
        return cls((sys.executable, *sys.orig_argv[1:]), _working_directory(), dict(os.environ))

    @property
    def is_reexec(self) -> bool:
        """Whether this process was started by ``reexec``."""
        return REEXEC_VARIABLE in self.environ

    @property
    def is_trial(self) -> bool:
        """Whether this process was started by ``spawn_trial``."""
        return TRIAL_VARIABLE in self.environ

    def spawn_trial(self) -> subprocess.Popen[str]:
        """Spawn a copy of this process with ``is_trial`` set. It reports errors on its stderr.

        Raise OSError if it cannot be started.
        """
        return subprocess.Popen(
            self.command,
            cwd=self.cwd,
            env={**self.environ, TRIAL_VARIABLE: "yes"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            # Without the descriptor, the trial would act as a supervisor
            pass_fds=[supervisor_descriptor(self.environ)] if is_supervised(self.environ) else (),
            text=True,
            errors="replace",
        )

    def spawn(self, environ: Mapping[str, str], descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
        """Spawn a copy of this process in a new session, with ``environ`` added to its environment.

        It inherits ``descriptors``. Raise OSError if it cannot be started.
        """
        return subprocess.Popen(
            self.command,
            cwd=self.cwd,
            env={**self.environ, **environ},
            stdin=subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,
        )

    def reexec(self, environ: Mapping[str, str]) -> None:
        """Replace this process with a fresh copy, with ``environ`` added to its environment.

        All threads are terminated and open files are closed. Return only if a termination signal arrived in the
        meantime, which the new process would miss.
        """
        received: list[int] = []
        for signum in SHUTDOWN_SIGNALS:
            signal.signal(signum, lambda signum, frame: received.append(signum))
        atexit._run_exitfuncs()  # exec skips them, but they may have to stop child processes or flush buffers
        sys.stdout.flush()
        sys.stderr.flush()
        for signum in SHUTDOWN_SIGNALS:
            signal.signal(signum, signal.SIG_DFL)
        if received:
            return
        os.chdir(self.cwd)
        block_signals()
        os.execve(self.command[0], self.command, {**self.environ, **environ, REEXEC_VARIABLE: "yes"})


def _working_directory() -> str:
    """Return the working directory as the caller's shell named it, without resolving symlinks.

    A symlink such as ``current`` may point to a newer release by the time the process restarts.
    """
    cwd, name = os.getcwd(), os.environ.get("PWD", "")  # noqa: PTH109 - for chdir
    try:
        return name if os.path.isabs(name) and os.path.samefile(name, cwd) else cwd  # noqa: PTH117, PTH121
    except OSError:
        return cwd
