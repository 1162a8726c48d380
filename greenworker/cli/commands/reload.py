"""``greenworker reload``: has a worker on this machine take new code and settings, by a HUP to its process.

Workers are found in /proc, so that none of them has to be started in a special way.
"""

from __future__ import annotations

import argparse
import os
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path

from greenworker.base.records import record
from greenworker.cli.order import command_first
from greenworker.cli.output import harmless, tell
from greenworker.cli.values import whole_number
from greenworker.errors import EXIT_OK, UsageError
from greenworker.settings import add_arguments, settings_from
from greenworker.settings.command_line import config_files

SUMMARY = "Have a worker on this machine take new code and settings."
_DESCRIPTION = """\
Have a worker on this machine take new code and settings, as a HUP does. With [worker] processes, new processes take
the place of the old ones one by one, and no task waits; a single process starts again when its running tasks are done.
If the new code or settings are wrong, the worker goes on as it was. Its log says what came of it.

Without arguments, it reloads the only worker there is. For a service of systemd's, use systemctl reload."""
_EPILOG = """\
exit codes:
   0  told
  64  wrong command line, or it is not clear which worker is meant
  78  wrong settings: no worker was told

examples:
  greenworker reload
  greenworker reload -C shop.ini
  greenworker reload --pidfile /run/shop.pid
"""


MOST_PIDS = 2**22  # Linux has no higher numbers


@record
class Running:
    """A worker's process, or the supervisor of several. ``arguments``: those of ``greenworker worker``."""

    pid: int
    parent: int
    folder: str
    arguments: tuple[str, ...]
    has_terminal: bool
    ignores_hangup: bool

    def __str__(self) -> str:
        return f"process {self.pid}: {harmless(' '.join(('greenworker', *self.arguments)))}"

    def reads(self, configs: Sequence[str]) -> bool:
        """Whether its command line names all these files."""
        names = (word.removeprefix("--config=").removeprefix("-C") for word in self.arguments)
        return set(map(os.path.realpath, configs)) <= {os.path.realpath(Path(self.folder, name)) for name in names}

    def reload(self) -> None:
        """Tell it to. Raises UsageError if it cannot be told, or would not do so."""
        if self.has_terminal:
            raise UsageError(f"{self} runs on a terminal, where a HUP ends it: stop it with Ctrl-C, and start it again")
        if self.ignores_hangup:
            raise UsageError(f"{self} was started with nohup, and ignores a HUP: start it with setsid instead")
        try:
            os.kill(self.pid, signal.SIGHUP)
        except ProcessLookupError:
            raise UsageError(f"{self} has just ended") from None
        except PermissionError:
            raise UsageError(f"{self} is another user's: do it as that user, or as root") from None


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.add_argument("pids", nargs="*", type=whole_number(MOST_PIDS), metavar="PID", help="its process")
    parser.add_argument("--pidfile", metavar="FILE", help="the worker that was started with this --pidfile")
    parser.add_argument("--all", action="store_true", help="all of them, if there are several")
    add_arguments(parser, shown=())


def run(namespace: argparse.Namespace) -> int:
    """Tell the workers that are meant; returns the exit code. Raises UsageError if it is not clear which, and
    SettingsError.
    """
    settings_from(namespace)  # what is wrong is better told here than in the worker's log
    configs = config_files(namespace)
    pids = [*namespace.pids, *([_read(namespace.pidfile)] if namespace.pidfile else [])]
    here = list(workers())
    found = [worker for worker in here if (not pids or worker.pid in pids) and (not configs or worker.reads(configs))]
    missing = set(pids) - {worker.pid for worker in found}
    if missing or not found:
        what = f"no worker is process {min(missing)}" if missing else "there is no such worker here"
        raise UsageError(f"{what}. {_told(here) or 'None runs here, as far as this user can see'}")
    if len(found) > 1 and not pids and not namespace.all:
        raise UsageError(f"which one? Give its number, or --all. {_told(found)}")
    for worker in found:
        worker.reload()
        tell(f"{worker} was told to take new code and settings; its log says what comes of it")
    return EXIT_OK


def _told(found: Sequence[Running]) -> str:
    return "\n  ".join(["These run here:", *map(str, found)]) if found else ""


def _read(pidfile: str) -> int:
    try:
        return int(Path(pidfile).read_text())
    except (OSError, ValueError) as exc:
        raise UsageError(f"--pidfile: expected a file with a process's number: {exc}") from None


def workers() -> Iterator[Running]:
    """The workers on this machine, without those that belong to a supervisor."""
    numbers = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())
    found = {pid: worker for pid in sorted(numbers) if (worker := _look(pid)) is not None}
    return (worker for worker in found.values() if worker.parent not in found)


def _look(pid: int) -> Running | None:
    """None if it is no worker, or has ended."""
    folder = Path("/proc", str(pid))
    try:
        interpreter, *words = (folder / "cmdline").read_text(errors="replace").split("\0")[:-1] or [""]
        programs = [place for place, word in enumerate(words) if Path(word).name == "greenworker"]
        if not Path(interpreter).name.startswith("python") or not programs:
            return None
        arguments = command_first(words[programs[0] + 1 :])
        if arguments[:1] != ["worker"]:
            return None
        stat = (folder / "stat").read_text().rpartition(")")[2].split()
        status = dict(line.split(":\t", 1) for line in (folder / "status").read_text().splitlines())
    except OSError:
        return None
    try:
        place = str((folder / "cwd").readlink())
    except OSError:  # another user's
        place = ""
    ignored = int(status["SigIgn"], 16) >> (signal.SIGHUP - 1) & 1
    return Running(pid, int(stat[1]), place, tuple(arguments), stat[4] != "0", bool(ignored))
