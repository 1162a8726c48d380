"""This process: how it was started, so that it can re-exec itself or spawn copies, and its setup from flags."""

from __future__ import annotations

import argparse
import atexit
import contextlib
import logging
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TextIO

from greenworker.base.records import record
from greenworker.cli.celery_flags import apply_global_options
from greenworker.cli.users import find_account, find_group, switch_user
from greenworker.errors import UsageError
from greenworker.green.base import Backend
from greenworker.service.early_signals import SHUTDOWN_SIGNALS, block_signals
from greenworker.service.logs import LogHandler, set_up
from greenworker.settings.early import is_supervised, supervisor_descriptor
from greenworker.settings.model import LogSettings

REEXEC_VARIABLE = "_GREENWORKER_REPEATED"  # set in the environment of a re-executed process
STARTED_VARIABLE = "_GREENWORKER_BEGUN"  # set for every process of a command except the first
PREFLIGHT_VARIABLE = "_GREENWORKER_TRIAL"  # set for a process that only checks whether a restart would succeed
STDOUT = 1
STDERR = 2


@record
class Invocation:
    """How this process was started. Create it before importing the app, which may change the environment or the cwd."""

    scripts: Path | None  # the folder of the program that was started, which may lead through a deploy's symlink
    arguments: tuple[str, ...]
    cwd: str
    environ: dict[str, str]

    @classmethod
    def current(cls) -> Invocation:
        """Record the current command line, working directory and environment."""
        cwd = working_directory(os.environ)
        return cls(_scripts_folder(cwd), tuple(sys.orig_argv[1:]), cwd, dict(os.environ))

    @property
    def command(self) -> tuple[str, ...]:
        """The command for a copy of this process, in the virtual environment to which a symlink leads at present.

        This process's own Python is that of the release which has installed the program. The link is resolved, or the
        copy would import packages of the next release after the next deploy.
        """
        python = sys.executable if self.scripts is None else str(self.scripts.resolve() / "python")
        return python, *self.arguments

    @property
    def is_reexec(self) -> bool:
        """Whether this process was started by ``reexec``."""
        return REEXEC_VARIABLE in self.environ

    @property
    def is_preflight(self) -> bool:
        """Whether this process was started by ``spawn_preflight``."""
        return PREFLIGHT_VARIABLE in self.environ

    def spawn_preflight(self) -> subprocess.Popen[str]:
        """Spawn a copy of this process with ``is_preflight`` set. It reports errors on its stderr.

        Raise OSError if it cannot be started.
        """
        return subprocess.Popen(
            self.command,
            cwd=self.cwd,
            env={**self.environ, PREFLIGHT_VARIABLE: "yes"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            # Without the descriptor, the copy would act as a supervisor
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


def _scripts_folder(cwd: str) -> Path | None:
    """Return the folder through which the program was started, if that is this virtual environment's ``bin``."""
    folder = Path(cwd, sys.argv[0]).parent
    is_ours = sys.prefix != sys.base_prefix and os.path.realpath(folder) == os.path.realpath(Path(sys.prefix, "bin"))
    return folder if is_ours and os.access(folder / "python", os.X_OK) else None


def working_directory(environ: Mapping[str, str]) -> str:
    """Return the working directory as the caller's shell named it, without resolving symlinks.

    A symlink such as ``current`` may point to a newer release by the time the process restarts.
    """
    cwd, name = os.getcwd(), environ.get("PWD", "")  # noqa: PTH109 - for chdir
    try:
        return name if os.path.isabs(name) and os.path.samefile(name, cwd) else cwd  # noqa: PTH117, PTH121
    except OSError:
        return cwd


# --- working directory, user, umask, pid file and log file


def prepare(namespace: argparse.Namespace) -> None:
    """Apply the working directory, umask and user, or raise UsageError.

    Call this after reading the settings, because their files may be readable only by root.
    """
    apply_global_options(namespace)
    if namespace.umask is not None:
        os.umask(parse_umask(namespace.umask))
    if namespace.uid is not None or namespace.gid is not None:
        _switch_user(namespace.uid, namespace.gid)


def parse_umask(text: str) -> int:
    """Return the value of ``--umask``, or raise UsageError."""
    if not re.fullmatch(r"(0o)?[0-7]{1,4}", text):
        raise UsageError(f"--umask: expected octal digits such as 022, got {text!r}")
    return int(text, 8)


def _switch_user(user: str | None, group: str | None) -> None:
    """Drop root privileges and switch to ``user`` and ``group``, which defaults to the user's primary group."""
    account = None if user is None else find_account(user, "--uid")
    gid = os.getgid() if account is None else account.pw_gid
    if group is not None:
        gid = find_group(group, "--gid").gr_gid
    try:
        switch_user(account, gid)
    except PermissionError:
        raise UsageError("--uid, --gid: only root can switch users; remove these flags, or start as root") from None


def node_path(template: str, hostname: str) -> str:
    """Expand the node name placeholders in ``template``, as Celery does.

    %n is the name up to the @, %h the rest, %d its domain and %p the full name. %i and %I are Celery's process index,
    which is always that of the main process here.
    """
    name, _, host = hostname.partition("@")
    parts = {"n": name, "h": host, "d": host.partition(".")[2], "p": hostname, "i": "0", "I": "", "%": "%"}
    return re.sub("%([nhdpiI%])", lambda match: parts[match[1]], template)


@contextlib.contextmanager
def pid_file(name: str | None) -> Iterator[None]:
    """Hold the pid file ``name`` for the duration of the block. Raise UsageError if a running process holds it."""
    if not name:  # containers often pass --pidfile=
        yield
        return
    path = Path(name)
    own = f"{os.getpid()}\n"
    try:
        other = path.read_text().strip() if path.exists() else ""
        if other.isdecimal() and int(other) != os.getpid() and _is_running(int(other)):
            raise UsageError(
                f"--pidfile: process {other} from {path} is still running: stop it, use another file, or delete "
                "the file if that process is not a worker"
            )
        path.write_text(own)
    except OSError as exc:
        raise UsageError(f"--pidfile: cannot write {path}: {exc.strerror}") from None
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # the file or its directory is already gone
            if path.read_text() == own:
                path.unlink()


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # it belongs to another user
        return True
    return True


class LogFile:
    """A text stream that appends to a file, and reopens it if it is moved away, as by logrotate.

    Not thread-safe: its only writer is a ``logging`` handler, which holds a lock.
    """

    def __init__(self, name: str) -> None:
        """Open the file, or raise UsageError."""
        self._path = Path(name)
        try:
            self._file = self._open()
        except OSError as exc:
            raise UsageError(f"[log] file: cannot write {self._path}: {exc.strerror}") from None

    def switch_to(self, name: str) -> None:
        """Write the next lines to another file."""
        self._path = Path(name)

    def _open(self) -> TextIO:
        return self._path.open("a", encoding="utf-8", errors="backslashreplace")

    def write(self, text: str) -> int:
        """Write a line. ``logging`` reports any OSError on stderr."""
        if not self._is_current_file():
            moved, self._file = self._file, self._open()
            if os.path.sameopenfile(moved.fileno(), STDERR):  # as with --detach
                os.dup2(self._file.fileno(), STDERR)
            moved.close()
        return self._file.write(text)

    def _is_current_file(self) -> bool:
        try:
            return os.path.samestat(self._path.stat(), os.fstat(self._file.fileno()))
        except FileNotFoundError:
            return False

    def flush(self) -> None:
        self._file.flush()

    def fileno(self) -> int:
        return self._file.fileno()

    def isatty(self) -> bool:
        return False


def set_up_logging(settings: LogSettings, backend: Backend, hostname: str) -> None:
    """Log to ``[log] file``, or else to stderr. Raise UsageError if the file cannot be opened."""
    stream: Any = None if settings.file is None else LogFile(node_path(settings.file, hostname))
    set_up(settings, backend, stream)


def switch_log_file(settings: LogSettings, hostname: str) -> None:
    """Log to the file of the node ``hostname``, and keep whatever else the project has set up."""
    handler = logging.lastResort
    stream: object = handler.stream if isinstance(handler, LogHandler) else None
    if settings.file is not None and isinstance(stream, LogFile):
        stream.switch_to(node_path(settings.file, hostname))
