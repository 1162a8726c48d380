"""The flags that all commands share, and their conversion to Settings."""

from __future__ import annotations

import argparse
import importlib.util
import os
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from greenworker.base.records import record
from greenworker.base.spelling import close_matches
from greenworker.base.units import format_duration
from greenworker.errors import UsageError
from greenworker.settings import named_workers, table
from greenworker.settings.baseline import THREAD_POOLS
from greenworker.settings.celery_defaults import AUTO_ORIGINS
from greenworker.settings.early import is_prefork_pool
from greenworker.settings.ini import CONFIG_FLAGS, CONFIG_VARIABLE, config_path
from greenworker.settings.kinds import Boolean
from greenworker.settings.load import load_settings
from greenworker.settings.model import Settings
from greenworker.settings.named import PROCESS
from greenworker.settings.printing import secret_rows
from greenworker.settings.removed import advice_for_removed
from greenworker.settings.urls import PARAMETERS, unknown_parameters

WORDS = "words"
EXTRA = "extra"  # a command whose parser has this default gets ExtraArguments there, instead of a usage error
# The broker connection settings, for the ``shown`` argument of ``add_arguments``.
BROKER_SETTINGS = (
    "worker.state_directory",
    "broker.url",
    "broker.connect_timeout",
    "broker.tls_ca",
    "broker.tls_cert",
    "broker.tls_key",
    "broker.tls_verify",
)
_CONFIG_DESTINATION = "config_files"
_POOL = "worker.pool"
# Celery takes 0 in these flags as if they were not given.
_UNSET_BY_ZERO = ("worker.concurrency", "worker.prefetch_multiplier", "task.time_limit", "task.soft_time_limit")
_PRECEDENCE = "Flags override environment variables, which override files, which override the defaults."
_OTHERS = 'The flags of all other settings are accepted too; "greenworker worker --help-all" lists them.'


@record
class ExtraArguments:
    """The arguments that are not greenworker's. They may be a Celery project's, which is not loaded yet."""

    command: str
    words: tuple[str, ...]
    known: tuple[str, ...]  # greenworker's flags

    def refuse(self) -> None:
        """Raise UsageError if there are any."""
        if len(self.words) == 1 and not self.words[0].startswith("-"):
            raise UsageError(f"{unknown_text(self.words, self.known)}. To name the app, put -A before it")
        if self.words:
            raise UsageError(unknown_text(self.words, self.known))


class SettingsHelpFormatter(argparse.HelpFormatter):
    """A formatter that keeps the help readable despite the many flags.

    The usage line lists only the common flags, and a flag's metavar is shown once, after all its spellings. Paragraphs
    of the description and the epilog are rewrapped unless they contain indented lines.
    """

    def add_usage(
        self,
        usage: str | None,
        actions: Iterable[argparse.Action],
        groups: Iterable[Any],
        prefix: str | None = None,
    ) -> None:
        """Add the usage line, leaving out settings that have no one-letter flag."""
        short = [action for action in actions if "." not in action.dest or min(map(len, action.option_strings)) == 2]
        super().add_usage(usage, short, groups, prefix)

    def _format_action_invocation(self, action: argparse.Action) -> str:  # as Python 3.13 does
        if sys.version_info >= (3, 13) or not action.option_strings or action.nargs == 0:
            return super()._format_action_invocation(action)
        value = self._format_args(action, self._get_default_metavar_for_optional(action))
        return f"{', '.join(action.option_strings)} {value}"

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        paragraphs = text.strip("\n").split("\n\n")
        return "\n\n".join(
            paragraph if "\n " in paragraph else super(SettingsHelpFormatter, self)._fill_text(paragraph, width, indent)
            for paragraph in paragraphs
        )


def add_arguments(parser: argparse.ArgumentParser, shown: Collection[str] | None = None) -> None:
    """Add ``-C/--config`` and the flags of all settings, grouped by section. Read them with :func:`settings_from`.

    ``shown`` names the settings that ``--help`` lists, such as ``broker.url``; None means all. The others are still
    accepted, so that a worker's flags work with every command. Values stay strings, so that their errors are reported
    together with those from files and the environment. This also sets the formatter and disables abbreviated flags,
    because ``--broker-u`` might mean something else after an upgrade.
    """
    parser.allow_abbrev = False
    parser.formatter_class = SettingsHelpFormatter
    files = parser.add_argument_group("settings files", _PRECEDENCE if shown is None else f"{_PRECEDENCE} {_OTHERS}")
    files.add_argument(
        *CONFIG_FLAGS,
        dest=_CONFIG_DESTINATION,
        metavar="FILE",
        action="append",
        default=[],
        help="INI file to read, or the name of an installed service. It is followed by conf.d/*.ini and FILE.d/*.ini "
        f"in the same directory. Can be repeated; later files override earlier ones. Default: ${CONFIG_VARIABLE}.",
    )
    for section in table.SECTIONS:
        visible = [row for row in section.rows if shown is None or _destination(row) in shown]
        group = parser.add_argument_group(section.title, section.help) if visible else parser
        for row in section.rows:
            optional_value: dict[str, Any] = {"nargs": "?", "const": "yes"} if isinstance(row.kind, Boolean) else {}
            group.add_argument(
                *row.flags,
                dest=_destination(row),
                metavar=row.kind.metavar,
                **optional_value,
                default=argparse.SUPPRESS,
                help=_help(row) if row in visible else argparse.SUPPRESS,
            )
            for switch, text in row.switches:
                group.add_argument(
                    switch,
                    dest=_destination(row),
                    action="store_const",
                    const=text,
                    default=argparse.SUPPRESS,
                    help=f"Same as {row.flag} {text}." if row in visible else argparse.SUPPRESS,
                )


def _help(row: table.SettingRow) -> str:
    text = f"{row.help} Default: {row.default_text or 'none'}."
    if celery_default := row.celery_default_text():
        text += f" For a Celery project: {celery_default}."
    return text.replace("%", "%%")


def parse_arguments(parser: argparse.ArgumentParser, arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line with options and arguments in any order. Call ``parser.error`` for unknown ones.

    A command that takes arguments declares a single positional, WORDS, for all of them. Everything after ``--`` is
    appended to it here, because argparse drops a ``--`` that precedes the first argument.
    ``parser.parse_intermixed_args`` is not used because it prints unknown arguments in full, and the value of a
    misspelled flag may be a secret.
    """
    end = arguments.index("--") if "--" in arguments else len(arguments)
    namespace, unknown = parser.parse_known_intermixed_args(list(arguments[:end]))
    getattr(namespace, WORDS, unknown).extend(arguments[end + 1 :])
    known = tuple(getattr(parser, "_option_string_actions", ()))  # argparse has no public way to list the flags
    if hasattr(namespace, EXTRA):
        setattr(namespace, EXTRA, ExtraArguments(parser.prog.split()[-1], tuple(unknown), known))
    elif unknown:
        parser.error(unknown_text(unknown, known))
    return namespace


def refuse_extra_without_project(namespace: argparse.Namespace) -> None:
    """Raise UsageError if there are extra arguments, and no Celery project that could accept them."""
    extra = getattr(namespace, EXTRA)
    if extra.words and not (importlib.util.find_spec("celery") and settings_from(namespace).worker.app):
        extra.refuse()


def unknown_text(unknown: Sequence[str], known: Sequence[str]) -> str:
    """Return the error message for ``unknown`` arguments. It shows no values, which may be secrets."""
    names = [name.partition("=")[0] if name.startswith("--") else name[:2] for name in unknown if name.startswith("-")]
    if not names:
        return "unexpected argument (not shown: it may be a secret); see --help"
    return "; ".join(_unknown_option(name, known) for name in dict.fromkeys(names))


def _unknown_option(name: str, known: Sequence[str]) -> str:
    if advice := advice_for_removed(name):
        return f"unknown option {name}: {advice}"
    if hints := close_matches(name, known):
        return f"unknown option {name}, did you mean {hints[0]}?"
    return f"unknown option {name}, see --help"


def settings_from(namespace: argparse.Namespace, environ: Mapping[str, str] | None = None) -> Settings:
    """Return the settings for a command line parsed with the flags of :func:`add_arguments`, or raise SettingsError."""
    return load_settings(overrides=flag_values(namespace), config_files=config_files(namespace), environ=environ)


def flag_values(namespace: argparse.Namespace) -> dict[tuple[str, str], str]:
    """Return the settings that were given as flags, by section and key, as they would be written in a file."""
    given = {name: value for name, value in vars(namespace).items() if not (name in _UNSET_BY_ZERO and value == "0")}
    if is_prefork_pool(given.get(_POOL)):
        given = {name: value for name, value in given.items() if name != _POOL}
    return {name: given[_destination(row)] for name, row in table.ROW_BY_NAME.items() if _destination(row) in given}


def refuse_flags_for_several_workers(settings: Settings) -> None:
    """Raise UsageError if a flag such as ``-c`` is given, and it is unclear which named worker it is for."""
    if len(settings.by_worker) < 2:
        return
    for key, section in named_workers.KEYS.items():
        if settings.origin(section, key).kind == "override":
            raise UsageError(
                f"{table.ROW_BY_NAME[section, key].flags[0]}: expected one worker to apply it to, got "
                f"{', '.join(settings.by_worker)}. Set {key} in a section [worker NAME], or add --only NAME"
            )


def config_files(namespace: argparse.Namespace) -> tuple[str, ...]:
    """Return the files named with ``-C/--config``, in order."""
    return tuple(getattr(namespace, _CONFIG_DESTINATION, ()))


def make_config_files_absolute(namespace: argparse.Namespace) -> None:
    """Let the names of the settings files survive a change of the working directory."""
    setattr(namespace, _CONFIG_DESTINATION, [str(config_path(name).absolute()) for name in config_files(namespace)])
    if os.environ.get(CONFIG_VARIABLE):
        os.environ[CONFIG_VARIABLE] = str(config_path(os.environ[CONFIG_VARIABLE]).absolute())


def settings_warnings(settings: Settings) -> tuple[str, ...]:
    """Return warnings about valid but probably unintended settings: exposed secrets and options with no effect."""
    exposed = tuple(
        f"{row.name} was given on the command line, where the process list shows its password to every user; "
        "put it in an INI file"
        for row in secret_rows(settings)
        if settings.origin(row.section, row.key).kind == "override"
    )
    urls = (("[broker] url", settings.broker.url), ("[results] url", (settings.results.url or "",)))
    ignored = tuple(
        f"{setting}: no effect: {', '.join(names)}; the supported URL parameters are {', '.join(PARAMETERS)}"
        for setting, given in urls
        if (names := list(dict.fromkeys(name for url in given for name in unknown_parameters(url))))
    )
    if settings.worker.processes is None and not settings.by_worker:
        ignored += tuple(
            f"[worker] {key} has no effect without [worker] processes"
            for key in ("max_tasks", "max_memory", "max_age")
            if not settings.origin("worker", key).is_default
        )
    if settings.worker.base_config is not None and settings.origin("worker", "base_config").kind != "file":
        ignored += ("[worker] base_config has an effect only in an INI file; name both files with -C instead",)
    soft, hard = settings.task.soft_time_limit, settings.task.time_limit
    if soft and hard and soft > hard:
        ignored += (
            f"[task] soft_time_limit ({format_duration(soft)}) has no effect by default, because time_limit "
            f"({format_duration(hard)}) stops a task first; set the soft limit below the hard one",
        )
    if settings.task.thread_safe and settings.task.isolation == PROCESS:
        ignored += (
            "--thread-safe ([task] thread_safe) has no effect on tasks with isolation = process, which -c 1 and "
            "max_tasks_per_child = 1 also imply; pass --isolation green to let them run in green threads",
        )
    names_threaded_pool = settings.worker.pool in THREAD_POOLS and not settings.origin("worker", "pool").is_default
    if names_threaded_pool and settings.origin("worker", "concurrency") in AUTO_ORIGINS:
        ignored += (
            "A concurrency of auto runs only one task per core, as in Celery. To run more at once, give -c the number "
            "that your services take",
        )
    return (*exposed, *ignored)


def _destination(row: table.SettingRow) -> str:
    return f"{row.section}.{row.key}"
