"""Translates the arguments of ``celery multi`` into one ``greenworker worker`` command for each node."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from celery.apps import multi

START_ACTIONS = ("start", "restart", "show")
MULTI_SWITCHES = ("--nosplash", "--quiet", "-q", "--verbose", "--no-color")  # not passed on to the nodes
DEFAULT_FILES = {"--pidfile": "/var/run/celery/%n.pid", "--logfile": "/var/log/celery/%n%I.log"}
LONG_FLAGS = {"-p": "--pidfile", "-f": "--logfile"}


def worker_commands(arguments: Sequence[str]) -> list[str]:
    """Return the commands, or none if no node would start. Raise KeyError or ValueError for a bad node index."""
    nodes = node_arguments(arguments)
    commands = [["greenworker", "worker", *flags] for flags in nodes]
    # Celery's command creates them at each start, and a reboot empties /var/run.
    directories = {str(Path(flags[flags.index(flag) + 1]).parent) for flags in nodes for flag in DEFAULT_FILES} - {"."}
    if directories:
        commands.insert(0, ["mkdir", "-p", *sorted(directories)])
    return [shlex.join(command) for command in commands]


def node_arguments(arguments: Sequence[str]) -> list[list[str]]:
    """Return the arguments of each node's worker. Raise as ``worker_commands`` does."""
    words = [word for word in arguments if word not in MULTI_SWITCHES]
    action_index = next((index for index, word in enumerate(words) if word in START_ACTIONS), len(words))
    options = multi.NamespacedOptionParser(words[action_index + 1 :])
    options.parse()
    parser = multi.MultiParser()
    node_class = multi.Node  # it would create the directories of the pid and log files
    parser.Node = multi.Node = _node_flags  # Celery 5.6 ignores the parser's attribute
    try:
        nodes = list(parser.parse(options))
    finally:
        multi.Node = node_class
    return [[*words[:action_index], *flags] for flags in nodes]


def _node_flags(name: str, _command: str, append: str, options: Mapping[str, str | None], rest: str) -> list[str]:
    expand = multi.build_expander(name, *name.split("@", 1))
    given = {LONG_FLAGS.get(flag, flag): value for flag, value in options.items()}
    flags = ["--detach", "-n", name]
    for flag, value in {**DEFAULT_FILES, **given}.items():
        flags += _split_option(flag, value and expand(value))
    return [*flags, *shlex.split(f"{rest} {append}")]


def _split_option(flag: str, value: str | None) -> list[str]:
    """Split an option into words again, as Celery does. That is why a quoted ``$CELERYD_OPTS`` works there."""
    if value is None:
        return shlex.split(flag)
    if not flag.startswith("--"):
        return shlex.split(f"{flag} {value}")
    first, *others = shlex.split(f"{flag}={value}")
    return [*first.split("=", 1), *others]
