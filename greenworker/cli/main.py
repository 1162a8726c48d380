"""Finds the command's module, parses its arguments, runs it, and turns errors into a message and an exit code."""

from __future__ import annotations

import argparse
import importlib
import os
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn

import greenworker
from greenworker.base.platforms import IS_LINUX, NEEDS_LINUX
from greenworker.base.spelling import close_matches
from greenworker.broker.schema_changes import SchemaChanges
from greenworker.cli.celery_flags import add_global_options, apply_global_options
from greenworker.cli.order import INSTALLER, command_first
from greenworker.cli.output import print_stderr, run_and_flush
from greenworker.errors import EXIT_OK, EXIT_UNAVAILABLE, EXIT_USAGE, GreenworkerError, SettingsError
from greenworker.settings.command_line import make_config_files_absolute, parse_arguments
from greenworker.settings.early import find_surroundings

if TYPE_CHECKING:
    from greenworker.green.patching import PatchFinding

COMMANDS = {
    "worker": "greenworker.cli.commands.worker",
    "call": "greenworker.cli.commands.call",
    "status": "greenworker.cli.commands.status",
    "queues": "greenworker.cli.commands.queues",
    "task": "greenworker.cli.commands.task",
    "history": "greenworker.cli.commands.history",
    "top": "greenworker.cli.commands.top",
    "doctor": "greenworker.cli.commands.doctor",
    "inspect": "greenworker.cli.commands.inspect",
    "control": "greenworker.cli.commands.control",
    "reload": "greenworker.cli.commands.reload",
    "events": "greenworker.cli.commands.events",
    "failed": "greenworker.cli.commands.failed",
    "dead": "greenworker.cli.commands.dead",
    "purge": "greenworker.cli.commands.purge",
    "unpark": "greenworker.cli.commands.unpark",
    "migrate": "greenworker.cli.commands.migrate",
    "beat": "greenworker.cli.commands.beat",
    INSTALLER: "greenworker.cli.commands.service",
    "check-config": "greenworker.cli.commands.check_config",
    "print-config": "greenworker.cli.commands.print_config",
}
SERVICES = ("worker", "beat")  # they apply the global options themselves, after noting how to restart
MAY_CHANGE_SCHEMA = ("worker", "call", "control", "migrate", "beat")
# Celery's commands that have no counterpart here, and work beside greenworker's workers.
CELERY_COMMANDS = ("amqp", "flower", "graph", "list", "logtool", "report", "result", "shell", "upgrade")


class Parser(argparse.ArgumentParser):
    """A parser that exits with 64 (EX_USAGE) on a usage error, instead of argparse's 2."""

    short_help = ""  # replaces the full help

    def print_help(self, file: Any = None) -> None:
        text = self.short_help or self.format_help()
        print(text, end="", file=file, flush=True)  # argparse's own method ignores write errors

    def error(self, message: str) -> NoReturn:
        print_stderr(f"{self.format_usage()}{self.prog}: {message}")
        raise SystemExit(EXIT_USAGE)


def run(arguments: Sequence[str], findings: Sequence[PatchFinding] | None = None) -> int:
    """Run ``greenworker ARGUMENTS`` and return the exit code. ``findings`` come from monkey-patching a worker."""
    return run_and_flush(lambda: _run(command_first(arguments), findings))


def _run(arguments: Sequence[str], findings: Sequence[PatchFinding] | None) -> int:
    name = arguments[0] if arguments else ""
    if name in COMMANDS:
        return _run_command(name, arguments[1:], findings)
    if name in {"-V", "--version"}:
        print(f"greenworker {greenworker.__version__}")
        return EXIT_OK
    if name in {"", "-h", "--help", "help"}:
        print(overview())
        return EXIT_OK if name else EXIT_USAGE
    print_stderr(f"greenworker: {_unknown_command(name, arguments[1:])}")
    return EXIT_USAGE


def _unknown_command(name: str, arguments: Sequence[str]) -> str:
    if name.startswith("-"):
        return (
            "the command comes first: greenworker COMMAND [OPTIONS]; only -C and Celery's global options can precede it"
        )
    if name in CELERY_COMMANDS:
        return f"{name!r} is a command of Celery; keep running it as: celery -A APP {name}"
    if name == "multi":
        return _multi_advice(arguments)
    matches = ["worker"] if name in {"start", "run"} else close_matches(name, COMMANDS)
    hint = f"did you mean {matches[0]!r}?" if matches else f"the commands are: {', '.join(COMMANDS)}"
    return f"unknown command {name!r}; {hint}"


def _multi_advice(arguments: Sequence[str]) -> str:
    advice = (
        "'multi' is a command of Celery, and 'celery multi' starts only Celery's workers; to run several "
        "greenworker processes, use 'greenworker worker --processes N' or one systemd unit for each"
    )
    try:
        from greenworker.celery_compat.multi import worker_commands

        commands = worker_commands(arguments)
    except (ImportError, LookupError, ValueError) as exc:
        return f"{advice}. These arguments cannot be translated: {exc}"
    if not commands:
        return f"{advice}. To stop detached workers, keep running 'celery multi stopwait'"
    return "\n  ".join([f"{advice}. Nothing was started. These commands start the same nodes:", *commands])


def _run_command(name: str, arguments: Sequence[str], findings: Sequence[PatchFinding] | None) -> int:
    if not _runs_here(name):
        print_stderr(f"greenworker {name} {NEEDS_LINUX}")
        return EXIT_UNAVAILABLE
    command = importlib.import_module(COMMANDS[name])
    namespace = parse(name, command, arguments)
    namespace.patch_findings = findings
    surroundings = find_surroundings(arguments, os.environ)
    namespace.project_directory = None if surroundings is None else surroundings.directory
    only_looks = name not in MAY_CHANGE_SCHEMA or getattr(namespace, "list", False)
    try:
        if name not in (*SERVICES, INSTALLER):
            if namespace.workdir is not None or namespace.project_directory is not None:
                make_config_files_absolute(namespace)
            apply_global_options(namespace)
        with SchemaChanges.allowed_if(not only_looks):
            return int(command.run(namespace))
    except SettingsError as exc:
        print_stderr(str(exc))  # each line starts with its own FILE:LINE
        return exc.exit_code
    except GreenworkerError as exc:
        print_stderr(f"greenworker {name}: {exc}")
        return exc.exit_code


def configure(command: ModuleType, parser: argparse.ArgumentParser) -> None:
    """Give ``parser`` the help and the arguments of ``command``."""
    parser.description, parser.epilog = getattr(command, "DESCRIPTION", None), getattr(command, "EPILOG", None)
    command.configure(parser)
    if parser.get_default("skip_checks") is None:  # those with the flags of Celery's worker or beat have them
        add_global_options(parser)


def parse(name: str, command: ModuleType, arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command's arguments. On a usage error, print the usage and exit with 64."""
    parser = Parser(prog=f"greenworker {name}")
    configure(command, parser)
    if "--help-all" not in arguments:
        parser.short_help = getattr(command, "SHORT_HELP", "")
    return parse_arguments(parser, arguments)


def _runs_here(name: str) -> bool:
    """Return whether this system can run the command. Most import the worker, if only for its remote commands."""
    return IS_LINUX or name == "call"


def _summary(name: str) -> str:
    if not _runs_here(name):
        return "This command needs Linux."
    return str(importlib.import_module(COMMANDS[name]).SUMMARY)


def overview() -> str:
    """Return the top-level help: the commands with their summaries, and the location of the manual."""
    import sysconfig  # imported lazily: it would add a millisecond to every start

    manual = Path(sysconfig.get_path("data"), "share", "doc", "greenworker")  # missing if the package is not installed
    width = max(map(len, COMMANDS)) + 2
    lines = [f"  {name:<{width}}{_summary(name)}" for name in COMMANDS]
    return "\n".join(
        [
            "usage: greenworker COMMAND [OPTIONS]",
            "",
            "A task-queue worker that runs Celery tasks on green threads, thousands at once in one process.",
            "",
            "commands:",
            *lines,
            "",
            "Run 'greenworker COMMAND --help' for details.",
            *([f"The manual is in {manual}."] if manual.is_dir() else []),
        ]
    )
