"""Builds Settings from files, the environment and the command line, and reports all errors at once.

Every value is validated, even if another source overrides it. ConfigArgParse applies the precedence: the command line,
then the environment, then the files (last one first), then the default.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any, NoReturn, TextIO

import configargparse

from greenworker.base.resources import cpu_count
from greenworker.errors import SettingsError
from greenworker.settings import checks, named_workers, overridden, table
from greenworker.settings.celery_defaults import AUTO_FLAG
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import SourceFile, read_file, read_files, read_ini
from greenworker.settings.model import Origin, Settings
from greenworker.settings.sources import (
    RawValue,
    SettingsLayer,
    SettingsProblem,
    from_environment,
    from_file,
    from_overrides,
)
from greenworker.settings.state import with_urls

# ConfigArgParse's names for the sources, up to the '|'
_LAYERS = {
    "config_file": SettingsLayer.FILES,
    "environment_variables": SettingsLayer.ENVIRONMENT,
    "command_line": SettingsLayer.OVERRIDES,
}


def load_settings(
    *,
    overrides: Mapping[tuple[str, str], str] | None = None,
    config_files: Sequence[str | Path] = (),
    environ: Mapping[str, str] | None = None,
) -> Settings:
    """Return the settings of this process.

    ``overrides`` holds the command-line values, which take precedence over all others: (section, key) -> text as in a
    file. ``config_files`` are INI files, where later ones override earlier ones; if there are none, the file in
    GREENWORKER_CONFIG is read. ``environ`` defaults to ``os.environ``, and ``[worker] environment_file`` adds to it.

    Raise SettingsError with one line per error, sorted by location.
    """
    environ = os.environ if environ is None else environ
    files = read_files(config_files, environ)
    given, problems = _gather(files, environ, overrides or {})
    variables, file_problems = _environment_file(given)
    if variables:
        environ = {**environ, **variables}
        given, problems = _gather(files, environ, overrides or {})
    problems += file_problems
    effective = _effective(given, files, environ)
    settings = _settings(effective)
    paths = tuple(os.path.realpath(file.path) for file in files if file.text is not None)
    settings = replace(settings, workers=_named_workers(files, settings.workers), files=paths)

    invalid = [(value.name, problem) for value in given if (problem := value.convert()[1]) is not None]
    problems += [problem for _, problem in invalid]
    invalid_names = {name for name, _ in invalid}
    problems += checks.find_problems(settings, effective, invalid_names)
    by_worker = {}
    for name in settings.workers:
        own = _values_of_worker(name, settings, effective)
        by_worker[name] = replace(_settings(own), worker_name=name, files=paths)
        problems += checks.find_problems(by_worker[name], own, invalid_names)
    if problems:
        raise SettingsError([str(problem) for problem in sorted(set(problems))])
    return _with_workers(with_urls(settings, environ), by_worker, environ)


def _environment_file(given: Sequence[RawValue]) -> tuple[Mapping[str, str], list[SettingsProblem]]:
    """Return the variables and the problems of ``[worker] environment_file``."""
    paths = [value.convert()[0] for value in given if value.name == ("worker", "environment_file")]
    if not paths or paths[-1] is None:
        return {}, []
    found = read_variables(read_file(Path(paths[-1]), "[worker] environment_file"))
    rank = (SettingsLayer.ENVIRONMENT, 0)
    return found.values, [SettingsProblem(rank, paths[-1], line, text) for line, text in found.problems]


def _named_workers(files: Sequence[SourceFile], given: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the sections [worker NAME] in the order of the files. Unlike others, an empty one counts."""
    headers = (header for file in files for _, header in read_ini(file.text or "").sections)
    names = (name for word, name in map(table.split_section, headers) if name and word == named_workers.SECTION)
    return MappingProxyType({name: given.get(name) or table.NAMED_WORKER.model() for name in names})


def _values_of_worker(
    name: str, settings: Settings, effective: Mapping[tuple[str, str], RawValue]
) -> dict[tuple[str, str], RawValue]:
    """Return the effective values for the named worker ``name``."""
    header = f"{named_workers.SECTION} {name}"
    values = dict(effective)
    for key, section in named_workers.KEYS.items():
        row = table.ROW_BY_NAME[section, key]
        inherited = values.get((section, key))
        is_flag = inherited is not None and inherited.layer is SettingsLayer.OVERRIDES
        own = effective.get((header, key))
        if own is not None and own.text and not is_flag:
            values[section, key] = replace(own, row=row, section=section)
        elif not is_flag and key in named_workers.NAMED_AFTER_SECTION:
            text = named_workers.NAMED_AFTER_SECTION[key].format(name)
            values[section, key] = RawValue(row, section, text, (SettingsLayer.FILES, 0), f"[{header}]")
    if settings.workers[name].concurrency == 1 and settings.origin("worker", "concurrency").kind != "override":
        for key in "processes", "autoscale":  # if inherited, either would run several tasks at once
            if getattr(settings.workers[name], key) is None and settings.origin("worker", key).kind != "override":
                values.pop(("worker", key), None)
    # The same file may serve containers that run one worker each, so it is always the first that runs beat.
    has_beat_flag = settings.origin("beat", "enabled").kind == "override"
    candidates = settings.worker.only if has_beat_flag and settings.worker.only else settings.workers
    if name != next(iter(candidates)):
        values.pop(("beat", "enabled"), None)
    return values


def _with_workers(settings: Settings, by_worker: Mapping[str, Settings], environ: Mapping[str, str]) -> Settings:
    """Add the settings of the selected named workers. Commands such as ``queues`` then see all their queues."""
    if not by_worker:
        return replace(settings, warnings=tuple(overridden.find_warnings(settings, ())))
    selected = {}
    for name in settings.worker.only or by_worker:
        own = with_urls(by_worker[name], environ)
        selected[name] = replace(own, worker=replace(own.worker, processes=own.worker.processes or 1))
    queues = tuple(dict.fromkeys(queue for each in selected.values() for queue in each.worker.consumed_queues))
    warnings = tuple(dict.fromkeys(overridden.find_warnings(settings, list(selected.values()))))
    settings = replace(settings, warnings=warnings)
    selected = {name: replace(each, service_queues=queues, warnings=warnings) for name, each in selected.items()}
    if settings.origin("worker", "queues").is_default:
        settings = replace(settings, covered_queues=overridden.covered_queues(settings))
        first = next(iter(selected))
        selected[first] = replace(selected[first], covered_queues=settings.covered_queues)
    if settings.origin("worker", "queues").kind != "override":
        origins = {**settings.origins, ("worker", "queues"): Origin("file", "the sections [worker NAME]")}
        settings = replace(settings, worker=replace(settings.worker, queues=queues), origins=MappingProxyType(origins))
    return replace(settings, by_worker=MappingProxyType(selected))


def _gather(
    files: Sequence[SourceFile],
    environ: Mapping[str, str],
    overrides: Mapping[tuple[str, str], str],
) -> tuple[list[RawValue], list[SettingsProblem]]:
    """Return all raw values, lowest precedence first, along with syntax errors and unknown names."""
    given: list[RawValue] = []
    problems: list[SettingsProblem] = []
    for order, source in enumerate(files):
        more_given, more_problems = from_file(source, order)
        given += more_given
        problems += more_problems
    more_given, more_problems = from_environment(environ)
    given += more_given
    given += map(_resolve_auto_flag, from_overrides(overrides))
    return given, problems + more_problems


def _resolve_auto_flag(flag: RawValue) -> RawValue:
    """Turn ``-c auto`` into one per core, as Celery does. Its origin shows that it was no number."""
    if flag.name == ("worker", "concurrency") and flag.text.lower() == "auto":
        return replace(flag, text=str(cpu_count()), where=AUTO_FLAG.where)
    return flag


def _effective(
    given: Iterable[RawValue], files: Sequence[SourceFile], environ: Mapping[str, str]
) -> dict[tuple[str, str], RawValue]:
    """Return the effective value of each setting. In named sections, which only files have, the last value wins."""
    effective = {value.name: value for value in given if table.split_section(value.section)[1]}
    last = {(value.layer, value.row.flag): value for value in given if value.name not in effective}
    merger = _merger({value.row.flag for value in given})
    merger.parse_args(
        [f"{flag}={value.text}" for (layer, flag), value in last.items() if layer is SettingsLayer.OVERRIDES],
        # Within one text the first duplicate key wins, so the last file goes first. "[]" closes a file's last section.
        config_file_contents="\n[]\n".join(source.text for source in reversed(files) if source.text is not None),
        env_vars=environ,
    )
    for source, chosen in merger.get_source_to_settings_dict().items():
        layer = _LAYERS[source.partition("|")[0]]
        for flag in _flags(layer, chosen):
            effective[last[layer, flag].name] = last[layer, flag]
    return effective


def _flags(layer: SettingsLayer, chosen: Mapping[str, tuple[Any, Any]]) -> list[str]:
    if layer is SettingsLayer.OVERRIDES:
        return [argument.partition("=")[0] for argument in chosen[""][1]]
    return [action.option_strings[0] for action, _ in chosen.values()]


class _IniFormat(configargparse.ConfigFileParser):  # type: ignore[misc]
    """Adapts our INI format for ConfigArgParse: ``[section] key`` becomes ``section-key``. Errors are left out."""

    def get_syntax_description(self) -> str:
        return "INI"

    def parse(self, stream: TextIO) -> dict[str, str]:
        entries = read_ini(stream.read()).entries
        rows = ((table.ROW_BY_NAME.get((entry.section, entry.key)), entry.value) for entry in entries)
        return {row.flag.removeprefix("--"): value for row, value in rows if row is not None}


class _Merger(configargparse.ArgumentParser):  # type: ignore[misc]
    """A ConfigArgParse parser with an option per given setting. All are strings, so it accepts any value."""

    def error(self, message: str) -> NoReturn:  # the message may contain a secret
        raise AssertionError("ConfigArgParse rejected settings that were already validated")


def _merger(flags: Collection[str]) -> _Merger:
    merger = _Merger(config_file_parser_class=_IniFormat, allow_abbrev=False, add_help=False)
    for row in table.ROWS:
        if row.flag in flags:  # only those in use: ConfigArgParse's cost is quadratic in the number of options
            merger.add_argument(row.flag, env_var=row.variable)
    return merger


def _settings(effective: Mapping[tuple[str, str], RawValue]) -> Settings:
    """Build Settings from the effective values, replacing invalid ones with their defaults."""
    values: dict[str, dict[str, Any]] = {section.name: {} for section in table.SECTIONS}
    for (section, _), value in effective.items():
        own = values.setdefault(section, {})
        own[value.row.attribute] = value.convert()[0]
        if not value.text and _has_pattern(section):
            own["emptied"] = own.get("emptied", frozenset()) | {value.row.key}
    return Settings(
        **{section.name: section.model(**values[section.name]) for section in table.SECTIONS},
        workers=_named(table.NAMED_WORKER, values),
        queues=_named(table.QUEUE, values),
        routes=_named(table.ROUTE, values),
        limits=_named(table.LIMIT, values),
        hosts=_named(table.HOST, values),
        tasks=_named(table.TASK_PATTERN, values),
        periodic=_named(table.PERIODIC, values),
        origins=MappingProxyType({name: value.origin for name, value in effective.items()}),
    )


def _has_pattern(header: str) -> bool:
    word, pattern = table.split_section(header)
    kinds = (table.ROUTE, table.LIMIT, table.HOST, table.TASK_PATTERN)
    return bool(pattern) and word in {each.name for each in kinds}


def _named(section: table.Section, values: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the settings of all sections of one type, such as [queue NAME], keyed by NAME."""
    headers = ((table.split_section(header), header) for header in values)
    return MappingProxyType(
        {name: section.model(**values[header]) for (word, name), header in headers if name and word == section.name}
    )
