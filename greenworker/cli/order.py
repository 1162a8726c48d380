"""Moves the command before its options, to accept Celery's order: ``greenworker -A proj worker -l info``.

This runs before monkey-patching, so it imports nothing else.
"""

from __future__ import annotations

from collections.abc import Sequence

INSTALLER = "service"  # the command that writes the settings down instead of applying them
# Celery's global options, which precede its command, and our -C FILE
_WITH_VALUE = ("-A", "--app", "-b", "--broker", "--result-backend", "--loader", "--workdir", "-C", "--config")
_SWITCHES = ("-q", "--quiet", "--no-color", "--skip-checks")
_WITH_NAMES = ("-Q", "--queues", "-X", "--exclude-queues", "-n", "--hostname")


def command_first(arguments: Sequence[str]) -> list[str]:
    """Return ``arguments`` with the command first. They are unchanged if other options precede the command."""
    arguments = _attach_names(arguments)
    index = 0
    while index < len(arguments) and arguments[index].startswith("-"):
        word = arguments[index]
        if word in _WITH_VALUE:
            index += 2
        elif word in _SWITCHES or word.startswith(tuple(_attached_prefix(option) for option in _WITH_VALUE)):
            index += 1
        else:
            return list(arguments)
    if index >= len(arguments):
        return list(arguments)
    return [arguments[index], *arguments[:index], *arguments[index + 1 :]]


def _attach_names(arguments: Sequence[str]) -> list[str]:
    """Turn ``-Q -urgent`` into ``-Q=-urgent``. Celery takes that for a name, and argparse for an option."""
    attached: list[str] = []
    for word in arguments:
        is_name = word.startswith("-") and not word.startswith("--") and len(word) > 2
        if is_name and attached and attached[-1] in _WITH_NAMES and "--" not in attached:
            attached[-1] += f"={word}"
        else:
            attached.append(word)
    return attached


def _attached_prefix(option: str) -> str:
    """Return the prefix of an option whose value is in the same word: -Aproj, --app=proj."""
    return f"{option}=" if option.startswith("--") else option
