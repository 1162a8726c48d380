"""Translates the arguments of ``celery multi`` into one ``greenworker worker`` command for each node."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from celery.apps.multi import MultiParser, NamespacedOptionParser, build_expander

START_ACTIONS = ("start", "restart", "show")
MULTI_SWITCHES = ("--nosplash", "--quiet", "-q", "--verbose", "--no-color")  # not passed on to the nodes
DEFAULT_FILES = {"--pidfile": "/var/run/celery/%n.pid", "--logfile": "/var/log/celery/%n%I.log"}
LONG_FLAGS = {"-p": "--pidfile", "-f": "--logfile"}


def worker_commands(arguments: Sequence[str]) -> list[str]:
    """Return the commands, or none if no node would start. Raise KeyError or ValueError for a bad node index."""
    words = [word for word in arguments if word not in MULTI_SWITCHES]
    action_index = next((index for index, word in enumerate(words) if word in START_ACTIONS), len(words))
    options = NamespacedOptionParser(words[action_index + 1 :])
    options.parse()
    parser = MultiParser()
    parser.Node = _node_flags  # Celery's class would create the directories of the pid and log files
    return [shlex.join(["greenworker", "worker", *words[:action_index], *flags]) for flags in parser.parse(options)]


def _node_flags(name: str, _command: str, append: str, options: Mapping[str, str | None], rest: str) -> list[str]:
    expand = build_expander(name, *name.split("@", 1))
    given = {LONG_FLAGS.get(flag, flag): value for flag, value in options.items()}
    flags = ["--detach", "-n", name]
    for flag, value in {**DEFAULT_FILES, **given}.items():
        flags.append(flag)
        if value is not None:
            flags.append(expand(value))
    return [*flags, *shlex.split(f"{rest} {append}")]
