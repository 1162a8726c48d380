"""Messages, warnings and prompts of commands, and the handling of write errors.

A command still succeeds if the reader closes its pipe (``| head``). It fails if the disk is full.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Callable
from typing import Any, TextIO

from greenworker.errors import EXIT_OK, EXIT_OUTPUT, UsageError
from greenworker.settings.command_line import settings_warnings
from greenworker.settings.model import Settings

# Write errors caused by the disk. They can only come from a command's output, because brokers, stores and state files
# wrap theirs in greenworker's own exceptions.
_DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})
CONFIRMATION = "yes"


def print_stderr(text: str) -> None:
    """Print to stderr. Write errors are ignored, because there is nowhere else to report them."""
    _write_line(_unredirected("stderr"), escape_control_chars(text))


def announce(text: str) -> None:
    """Print to stdout. Write errors are ignored, because the worker must keep running."""
    _write_line(_unredirected("stdout"), text)


def _write_line(stream: Any, text: str) -> None:
    """``print`` writes the newline separately, and another process's line could come between."""
    try:
        stream.write(f"{text}\n")
        stream.flush()
    except OSError:
        _discard_output(stream)


def _unredirected(name: str) -> Any:
    """Return ``sys.stdout`` or ``sys.stderr``, or the original stream if Celery has redirected it to a logger."""
    stream = getattr(sys, name)
    return getattr(sys, f"__{name}__") or stream if hasattr(stream, "logger") else stream


def escape_control_chars(value: Any) -> Any:
    """Return a JSON-like ``value`` with control characters escaped, except for newlines and tabs.

    Anyone who can write to the broker can send such text, and a terminal would interpret the control characters.
    """
    if isinstance(value, str):
        return value if value.isprintable() else "".join(map(_escape, value))
    if isinstance(value, dict):
        return {escape_control_chars(name): escape_control_chars(item) for name, item in value.items()}
    return [escape_control_chars(item) for item in value] if isinstance(value, (list, tuple)) else value


def one_line(text: str) -> str:
    """Return ``text`` with all control characters escaped, so that it cannot forge another line or column."""
    escaped: str = escape_control_chars(text)
    return escaped.replace("\n", "\\n").replace("\t", "\\t")


def _escape(character: str) -> str:
    return character if character.isprintable() or character in "\n\t" else repr(character)[1:-1]


def run_and_flush(command: Callable[[], int]) -> int:
    """Run ``command`` and flush its output. Return its exit code, or EXIT_OUTPUT if writing fails.

    Characters that the terminal's encoding lacks are escaped, as on stderr.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        code = command()
        sys.stdout.flush()
        return code
    except BrokenPipeError:
        _discard_output(sys.stdout)
        return EXIT_OK
    except OSError as exc:
        if exc.errno not in _DISK_ERRORS:
            raise
        _discard_output(sys.stdout)
        print_stderr(f"greenworker: cannot write the output: {exc.strerror}")
        return EXIT_OUTPUT


def _discard_output(stream: TextIO) -> None:
    """Redirect the stream to /dev/null. Otherwise Python would try to flush it again at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def warn(command: str, text: str) -> None:
    """Print a warning from ``greenworker COMMAND``."""
    print_stderr(f"greenworker {command}: warning: {text}")


def warn_about_settings(command: str, settings: Settings) -> None:
    """Warn about secrets on the command line and about settings that have no effect."""
    for text in settings_warnings(settings):
        warn(command, text)


def confirm_delete(what: str) -> bool:
    """Ask on the terminal whether to delete ``what``. Raise UsageError if there is no terminal."""
    if not sys.stdin.isatty():
        raise UsageError(f"this would delete {what}, but there is no terminal to confirm on: add --force")
    return confirm(f"Delete {what}", "Nothing was deleted.")


def confirm(action: str, declined: str) -> bool:
    """Ask on the terminal whether to carry out ``action``. If not, print ``declined``."""
    print(f"{action}. Type {CONFIRMATION} to continue: ", end="", flush=True)
    if sys.stdin.readline().strip().lower() == CONFIRMATION:
        return True
    print(declined)
    return False
