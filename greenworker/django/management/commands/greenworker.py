"""``manage.py greenworker COMMAND``. It starts a new interpreter, because a worker must patch before Django loads."""

from __future__ import annotations

import argparse
import itertools
import os
import subprocess
import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from greenworker.base.platforms import IS_LINUX
from greenworker.django.backend import our_aliases
from greenworker.settings.ini import CONFIG_VARIABLE


class Command(BaseCommand):  # type: ignore[misc]
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Become ``greenworker``, so that its signals and exit codes are those of this process."""
        applied = argparse.ArgumentParser(add_help=False, allow_abbrev=False)  # by manage.py itself
        applied.add_argument("--settings")
        applied.add_argument("--pythonpath")
        command = [sys.executable, "-m", "greenworker", *applied.parse_known_args(argv[2:])[1]]
        # The project's folders precede the standard library, whose first entry is an archive.
        folders = itertools.takewhile(lambda entry: not entry.endswith(f"{sys.version_info.minor}.zip"), sys.path)
        environ = {**os.environ, "PYTHONPATH": os.pathsep.join(folders)}
        for backend in our_aliases().values():
            if file := backend.get("OPTIONS", {}).get("config"):
                environ.setdefault(CONFIG_VARIABLE, str(file))  # a supervisor does not import the project
        sys.stdout.flush()
        if not IS_LINUX:  # exec on Windows does not wait
            sys.exit(subprocess.call(command, env=environ))
        os.execve(sys.executable, command, environ)

    def print_help(self, prog_name: str, subcommand: str) -> None:
        self.run_from_argv([prog_name, subcommand, "--help"])

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("args", nargs=argparse.REMAINDER)

    def handle(self, *args: str, **options: Any) -> None:
        raise CommandError("greenworker needs a process of its own: use subprocess.run() instead of call_command()")
