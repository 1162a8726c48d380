"""``greenworker reload``: sends SIGHUP to a local worker so that it loads new code and settings.

Workers are discovered through /proc, so they do not have to be started in any special way.
"""

from __future__ import annotations

import argparse
import os
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path

from greenworker.base.records import record
from greenworker.cli.order import command_first
from greenworker.cli.output import one_line, print_stderr
from greenworker.cli.project import project_settings
from greenworker.cli.reload_wait import reload_and_wait
from greenworker.cli.values import duration, positive_int
from greenworker.errors import EXIT_OK, UsageError
from greenworker.settings.command_line import add_arguments, config_files
from greenworker.settings.ini import config_path

SUMMARY = "Reload a local worker's code and settings."
DESCRIPTION = """\
Reload the code and settings of a worker on this machine by sending it HUP. With [worker] processes, new processes take
over once all of them are ready. A single process restarts after its running tasks finish. If the new code
or settings fail to load, the worker keeps running unchanged. Its log shows the result.

Without arguments, this reloads the only running worker. For a systemd service, use systemctl reload."""
EPILOG = """\
exit codes:
   0  the signal was sent; with --wait, the new code and settings are in use
  64  usage error, or it is unclear which worker to reload
  70  with --wait: the reload has failed, or is not done in time
  78  invalid settings; no signal was sent

examples:
  greenworker reload
  greenworker reload -C shop.ini
  greenworker reload --pidfile /run/shop.pid
"""


MAX_PID = 2**22  # the highest PID on Linux


@record
class LocalWorker:
    """A worker or supervisor process. ``arguments`` is its ``greenworker worker`` command line."""

    pid: int
    parent: int
    cwd: str
    started_in: str
    arguments: tuple[str, ...]
    has_terminal: bool
    ignores_hangup: bool

    def __str__(self) -> str:
        return f"process {self.pid}: {one_line(' '.join(('greenworker', *self.arguments)))}"

    def uses_configs(self, configs: Sequence[str], directory: str | None = None) -> bool:
        """Return whether the command line names all these config files, which set ``[worker] directory``."""
        is_in_directory = directory is not None and os.path.realpath(directory) == self.cwd
        has_moved = is_in_directory or any(word.startswith("--workdir") for word in self.arguments)
        base = self.started_in if has_moved else self.cwd
        names = (word.removeprefix("--config=").removeprefix("-C") for word in self.arguments)
        own = {os.path.realpath(base / config_path(name)) for name in names}
        return {os.path.realpath(config_path(name)) for name in configs} <= own

    def reload(self) -> None:
        """Send SIGHUP. Raise UsageError if that fails or would not reload the worker."""
        if self.has_terminal:
            raise UsageError(
                f"{self} runs on a terminal, where HUP shuts it down: stop it with Ctrl-C and start it again"
            )
        if self.ignores_hangup:
            raise UsageError(f"{self} was started with nohup and ignores HUP: start it with setsid instead")
        try:
            os.kill(self.pid, signal.SIGHUP)
        except ProcessLookupError:
            raise UsageError(f"{self} has just exited") from None
        except PermissionError:
            raise UsageError(f"{self} belongs to another user: run this as that user or as root") from None


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("pids", nargs="*", type=positive_int(MAX_PID), metavar="PID", help="the worker's PID")
    parser.add_argument("--pidfile", metavar="FILE", help="reload the worker that was started with this --pidfile")
    parser.add_argument("--all", action="store_true", help="reload all matching workers")
    parser.add_argument(
        "--wait",
        type=duration,
        metavar="DURATION",
        help="in ExecReload= of a systemd unit: reload that service, and wait up to this long for the result",
    )
    add_arguments(parser, shown=())


def run(namespace: argparse.Namespace) -> int:
    """Signal the selected workers. Raise UsageError if the selection is empty or ambiguous."""
    if namespace.wait is not None:
        if namespace.pids or namespace.pidfile or namespace.all:
            raise UsageError("--wait reloads the service that runs it: leave out PID, --pidfile and --all")
        reload_and_wait(namespace.wait)
        return EXIT_OK
    project_settings("reload", namespace)  # report invalid settings here instead of in the worker's log
    configs = config_files(namespace)
    pids = [*namespace.pids, *([_read_pid(namespace.pidfile)] if namespace.pidfile else [])]
    running = list(workers())
    found = [
        worker
        for worker in running
        if (not pids or worker.pid in pids)
        and (not configs or worker.uses_configs(configs, namespace.project_directory))
    ]
    missing = set(pids) - {worker.pid for worker in found}
    if missing or not found:
        problem = f"process {min(missing)} is not a matching worker" if missing else "no matching worker found"
        raise UsageError(f"{problem}. {_listing(running) or 'No worker on this machine is visible to this user'}")
    if len(found) > 1 and not pids and not namespace.all:
        raise UsageError(f"several workers match; pass a PID or --all. {_listing(found)}")
    for worker in found:
        worker.reload()
        print_stderr(f"Sent HUP to {worker}; see its log for the result of the reload")
    return EXIT_OK


def _listing(found: Sequence[LocalWorker]) -> str:
    return "\n  ".join(["Running workers:", *map(str, found)]) if found else ""


def _read_pid(pidfile: str) -> int:
    try:
        return int(Path(pidfile).read_text())
    except (OSError, ValueError) as exc:
        raise UsageError(f"--pidfile: expected a file that contains a PID: {exc}") from None


def workers() -> Iterator[LocalWorker]:
    """Return the workers on this machine, excluding the children of a supervisor."""
    pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
    found = {pid: worker for pid in sorted(pids) if (worker := _inspect_process(pid)) is not None}
    return (worker for worker in found.values() if worker.parent not in found)


def _inspect_process(pid: int) -> LocalWorker | None:
    """Describe the process, or return None if it is not a worker or has exited."""
    proc = Path("/proc", str(pid))
    try:
        interpreter, *words = (proc / "cmdline").read_text(errors="replace").split("\0")[:-1] or [""]
        programs = [index for index, word in enumerate(words) if Path(word).name == "greenworker"]
        if not Path(interpreter).name.startswith("python") or not programs:
            return None
        arguments = command_first(words[programs[0] + 1 :])
        if arguments[:1] != ["worker"]:
            return None
        stat = (proc / "stat").read_text().rpartition(")")[2].split()
        status = dict(line.split(":\t", 1) for line in (proc / "status").read_text().splitlines())
    except OSError:
        return None
    try:
        cwd = str((proc / "cwd").readlink())
        variables = (proc / "environ").read_text(errors="replace").split("\0")
        started_in = next((each.removeprefix("PWD=") for each in variables if each.startswith("PWD=")), cwd)
    except OSError:  # it belongs to another user
        cwd = started_in = ""
    ignored = int(status["SigIgn"], 16) >> (signal.SIGHUP - 1) & 1
    return LocalWorker(pid, int(stat[1]), cwd, started_in, tuple(arguments), stat[4] != "0", bool(ignored))
