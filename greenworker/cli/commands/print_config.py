"""``greenworker print-config``: prints all settings, with the origin of each, as an INI file; or those of a project."""

from __future__ import annotations

import argparse
import os
import stat
import sys
import textwrap
from collections.abc import Sequence

from greenworker.cli.output import warn, warn_of_settings
from greenworker.cli.project import import_project, ini_of_project
from greenworker.errors import EXIT_OK, UsageError
from greenworker.settings.command_line import add_arguments, settings_from
from greenworker.settings.model import Settings
from greenworker.settings.printing import given_text, masked_rows, settings_text

SUMMARY = "Print every setting with where it comes from; or write an INI file from a Celery project's."

_DESCRIPTION = """\
Print the settings that a worker with the same flags, files and environment would use. A comment above each value says
where it comes from: FILE:LINE, an environment variable, the command line, or the default. The output can be used as an
INI file. Values with a password in them are masked and commented out: fill them in before you use it, since masked
values are refused wherever settings are read.

With --import, the app is imported as well, and the output has only what differs from the defaults: an INI file with the
settings of a Celery project, and a remark on each that has no counterpart. It has the passwords, too, and works as it
is. So the file that it is written to is made readable by its owner alone. On a terminal, passwords are masked."""

_EPILOG = """\
exit codes: 0 printed, 78 mistakes in the settings

examples:
  greenworker print-config -C /etc/greenworker/shop.ini
  greenworker print-config -C shop.ini -c 50 > shop-with-50-slots.ini
  greenworker print-config --import -A proj > proj.ini    then: greenworker worker -C proj.ini
"""

_WIDTH = 100


def configure(parser: argparse.ArgumentParser) -> None:
    """Add this command's flags, description and examples to its parser."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.add_argument("--import", dest="imports", action="store_true", help="import the app of -A, too")
    add_arguments(parser, shown=())


def run(namespace: argparse.Namespace) -> int:
    """Print the settings and return 0. Raises SettingsError, and with --import AppError and UsageError."""
    settings = settings_from(namespace)
    if namespace.imports:
        settings, remarks = ini_of_project(import_project(settings, namespace))
        masked = sys.stdout.isatty()
        _keep_private(sys.stdout.fileno())
        print(_project_text(settings, remarks, masked=masked), end="")
    else:
        masked = True
        print(settings_text(settings), end="")
    names = ", ".join(row.name for row in masked_rows(settings)) if masked else ""
    if names:
        warn("print-config", f"the output reads back as an INI file, but masked values are to be filled in: {names}")
    warn_of_settings("print-config", settings)
    return EXIT_OK


def _keep_private(output: int) -> None:
    """Take the rights of all but the owner, if the output is a file. Raises UsageError."""
    mode = os.fstat(output).st_mode
    if not stat.S_ISREG(mode) or not mode & 0o077:
        return
    try:
        os.fchmod(output, 0o600)
    except OSError as exc:
        raise UsageError(
            f"the file that this is written to can be read by others, and passwords belong into it: {exc.strerror}. "
            "Write to a new file of your own"
        ) from None


def _project_text(settings: Settings, remarks: Sequence[tuple[str, str]], *, masked: bool) -> str:
    """The INI file of a project. Each value is under a comment with the name that it has there."""
    head = f"# The settings of {settings.worker.app}, as greenworker print-config --import has found them."
    lines = [head, "", given_text(settings, masked=masked).rstrip("\n")]
    if remarks:
        lines += ["", "# Remarks on the project's other settings:"]
    for name, text in remarks:
        lines += textwrap.wrap(
            f"{name}: {text}", _WIDTH, initial_indent="# ", subsequent_indent="#   ", break_on_hyphens=False
        )
    return "\n".join(lines) + "\n"
