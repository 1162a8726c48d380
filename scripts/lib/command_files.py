"""Generates the man pages and shell completions from the command-line parsers.

They are laid out in share/ as they are installed under /usr, /usr/local or a virtual environment.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from unittest import mock

import shtab
from argparse_manpage.manpage import Manpage

import greenworker
from greenworker.cli.main import COMMANDS, Parser, configure
from greenworker.settings.command_line import WORDS
from scripts.lib.remote_control import GROUPS

SHELLS = {
    "bash": "share/bash-completion/completions/greenworker",
    "zsh": "share/zsh/site-functions/_greenworker",
    "fish": "share/fish/vendor_completions.d/greenworker.fish",
}
NAME = "greenworker"
ABOUT = "run Celery tasks on green threads"
FIXED_WIDTH = mock.patch.dict(os.environ, COLUMNS="80")  # otherwise the output depends on the terminal width
FILES = {"FILE": shtab.FILE, "DIR": shtab.DIRECTORY}


def files() -> Mapping[str, Callable[[], str]]:
    """Return the generator function of each file, by path."""
    pages = {f"share/man/man1/{NAME}-{name}.1": functools.partial(page_text, name) for name in COMMANDS}
    completions = {path: functools.partial(completion_text, shell) for shell, path in SHELLS.items()}
    return {f"share/man/man1/{NAME}.1": overview_text, **pages, **completions}


def _summary(name: str) -> str:
    return str(importlib.import_module(COMMANDS[name]).SUMMARY)


def _configured(name: str, parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    configure(importlib.import_module(COMMANDS[name]), parser)
    return parser


@FIXED_WIDTH
def page_text(name: str) -> str:
    """Return the man page of a command."""
    parser = _configured(name, Parser(prog=f"{NAME} {name}"))
    notes = parser.epilog or ""
    notes = parser.formatter_class(parser.prog)._fill_text(notes, 78, "")  # preserves the line breaks of tables
    parser.epilog = None
    page = _page(parser, f"{NAME}-{name}", _summary(name).rstrip("."))
    page.add_section("notes", "=", _verbatim(notes))
    return str(page)


@FIXED_WIDTH
def overview_text() -> str:
    """Return the main man page, which lists the commands and files."""
    parser = Parser(prog=NAME, usage=f"{NAME} COMMAND [OPTIONS]", add_help=False)
    page = _page(parser, NAME, ABOUT)
    commands = [f".TP\n.BR {NAME}\\-{_escaped(name)} (1)\n{_escaped(_summary(name))}" for name in COMMANDS]
    page.add_section("commands", "=", "\n".join(commands))
    folder = Path("share/doc") / NAME
    page.add_section(
        "files",
        "=",
        f"Paths are relative to the installation prefix, such as /usr or a virtual environment:\n"
        f".TP\n.I {folder}/docs\nthe manual, with all settings in reference/settings.md\n"
        f".TP\n.I {folder}/conf/{NAME}.ini\nan INI file with every setting, its unit and its default\n"
        f".TP\n.I lib/systemd/system/{NAME}@.service\nthe systemd unit",
    )
    return str(page)


def _page(parser: argparse.ArgumentParser, name: str, about: str) -> Manpage:
    page = Manpage(parser)
    page.prog, page.description, page.manual = name, about, "Greenworker Manual"
    page.source, page.date = f"{NAME} {greenworker.__version__}", ""
    return page


def _verbatim(text: str) -> str:
    return f".nf\n{_escaped(text.strip())}\n.fi"


def _escaped(text: str) -> str:
    """Escape ``text`` for roff, where a leading dot or quote would start a command."""
    return re.sub(r"^([.'])", r"\\&\1", text.replace("\\", r"\e").replace("-", r"\-"), flags=re.MULTILINE)


@FIXED_WIDTH
def completion_text(shell: str) -> str:
    """Return the completion script for ``shell``: commands, flags, and values that are choices or paths."""
    parser = Parser(prog=NAME)
    commands = parser.add_subparsers(metavar="COMMAND", parser_class=Parser)
    for name in COMMANDS:
        command = _configured(name, commands.add_parser(name))
        command.description = _summary(name)  # shells show this next to the name
        for action in command._actions:  # argparse has no public way to list them
            metavar = action.metavar if isinstance(action.metavar, str) else ""
            if "|" in metavar:
                action.choices = metavar.strip("[]").split("|")
            elif metavar in FILES:
                action.complete = FILES[metavar]  # type: ignore[attr-defined]
            elif action.dest == WORDS and name in GROUPS:
                action.choices = [each.name for each in GROUPS[name]]
    return shtab.complete(parser, shell).rstrip() + "\n"
