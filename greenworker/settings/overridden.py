"""Finds valid settings that do not do what they say, mostly because of a section [worker NAME].

These are warnings, because such a service may be running already. Each names a change that ends it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from greenworker.errors import MAX_SHOWN_PROBLEMS
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import DROP_IN_DIRECTORY, OWN_DROP_INS, SERVICE_DIRECTORY, read_file
from greenworker.settings.model import Settings, SettingsWarning
from greenworker.settings.named_workers import KEYS
from greenworker.settings.table import INSTANCE_VARIABLE, ROW_BY_NAME

NO_PLACE = re.compile(r"^[^[(]*[,*]|,$|^\S+\.py:\d+| at \S+:\d+")  # a list, a wildcard, or a file and line


def find_warnings(shared: Settings, workers: Sequence[Settings]) -> Iterator[SettingsWarning]:
    """Compare ``shared``, to which no section has been applied, with the named ``workers`` that are to run."""
    if workers:
        if not shared.origin("worker", "queues").is_default:
            yield from dropped_queues(shared.worker.queues, covered_queues(shared), _quote(shared, "queues"))
        yield from _unused(shared, workers)
        yield from _multiplied(shared, workers)
    for own in workers:
        yield from _overridden(shared, own)
    for own in workers or [shared]:
        yield from _misleading(own)
    yield from _ambiguous_variables(shared)
    yield from _other_user(shared)
    for path in map(Path, shared.files):
        yield from _misplaced_drop_in(path)
        yield from _unread_environment(path, shared)
    for place in filter(NO_PLACE.search, shared.worker.shared_places):
        text = f"{place} in shared_places ({shared.origin('worker', 'shared_places')}) matches no finding"
        fix = "write one place on each line, such as shop.api.session.headers, without wildcards, files or line numbers"
        yield SettingsWarning(text, fix)


def covered_queues(shared: Settings) -> frozenset[str]:
    """Return the queues that are excluded on purpose, or that a section has, even one that --only leaves out."""
    names = set(shared.worker.exclude_queues)
    for name, section in shared.workers.items():
        names.update(section.queues or [name])
    if shared.origin("worker", "queues").kind == "override":
        names.update(shared.worker.queues)
    return frozenset(names)


def dropped_queues(queues: Sequence[str], covered: frozenset[str], source: str) -> Iterator[SettingsWarning]:
    """Yield a warning if some of ``queues``, which a service without sections would consume, are not ``covered``."""
    if dropped := ", ".join(name for name in queues if name not in covered):
        yield SettingsWarning(
            f"No worker of this service consumes {dropped}: the sections [worker NAME] replace {source}",
            f"add a section such as [worker default] with queues = {dropped}, or extend one. If another service does "
            "that work, list only this one's queues in [worker] queues",
        )


def _unused(shared: Settings, workers: Sequence[Settings]) -> Iterator[SettingsWarning]:
    """Find the shared values that no worker gets."""
    for key, section in KEYS.items():
        if key == "queues" or _value(shared, key) == ROW_BY_NAME[section, key].default:
            continue
        may_serve_others = shared.worker.only and shared.origin(section, key).kind == "file" and key != "name"
        if not may_serve_others and all(_value(own, key) != _value(shared, key) for own in workers):
            text = f"{_quote(shared, key)} has no effect, because no named worker inherits it"
            yield SettingsWarning(text, "remove it, or move it to the sections that it is meant for")
    origin = shared.origin("beat", "enabled")
    if shared.beat.enabled and origin.kind == "environment" and not any(own.beat.enabled for own in workers):
        text = f"{origin.where} has no effect, because beat runs in the first worker, which --only leaves out"
        yield SettingsWarning(text, "remove it, or pass -B to run beat here")


def _multiplied(shared: Settings, workers: Sequence[Settings]) -> Iterator[SettingsWarning]:
    """Find the costs that a user may expect once, and that each worker has."""
    key = "database_connections"
    heirs = sum(own.origin("worker", key) == shared.origin("worker", key) for own in workers)
    if heirs > 1 and not shared.origin("worker", key).is_default:
        text = f"{_quote(shared, key)} applies to each of {heirs} workers, which makes {heirs * _value(shared, key)}"
        yield SettingsWarning(text, "move it to the sections [worker NAME], and give each its share")
    if shared.worker.preload is not None or shared.worker.reload:
        return
    pools = [own.worker.pool for own in workers]
    for own in workers:
        if pools.count(own.worker.pool) > 1 and not own.origin("worker", "pool").is_default:
            text = f"Each worker with {_quote(own, 'pool')} imports the project by itself, which takes more memory"
            yield SettingsWarning(text, "set [worker] preload = yes to share one import, or no to keep them apart")


def _overridden(shared: Settings, own: Settings) -> Iterator[SettingsWarning]:
    """Find what a section asks for, but loses to a flag or to another key."""
    header = f"[worker {own.worker_name}]"
    written = shared.workers[own.worker_name]
    for key, section in KEYS.items():
        wanted = getattr(written, key)
        if key == "queues":
            wanted = wanted or (own.worker_name,)
        is_stray_flag = own.origin(section, key).kind == "override" and not shared.worker.only
        if is_stray_flag and wanted not in (None, _value(own, key)):
            text = f"{_quote(own, key)} overrides {key} = {ROW_BY_NAME[section, key].kind.format(wanted)} of {header}"
            yield SettingsWarning(text, f"move the flag to another section, or confirm with --only {own.worker_name}")
    if written.concurrency and own.worker.autoscale:
        text = f"{_quote(own, 'autoscale')} overrides the concurrency of {header}"
        yield SettingsWarning(text, "set autoscale only in sections without a concurrency")
    is_inherited = not written.exclude_queues and own.origin("worker", "exclude_queues").kind != "override"
    if is_inherited and own.worker.consumed_queues != own.worker.queues:
        text = f"{_quote(own, 'exclude_queues')} also takes queues from {header}"
        yield SettingsWarning(text, "remove it, or move it to the sections that it is meant for")


def _misleading(own: Settings) -> Iterator[SettingsWarning]:
    """Find the values that read as something else, with or without sections."""
    for key in "queues", "exclude_queues":
        if any(";" in name for name in _value(own, key)):
            text = f"In {_quote(own, key)}, the semicolon is part of one queue's name"
            yield SettingsWarning(text, "separate queues with commas")
    slots = own.worker.slots.maximum
    if slots < (own.worker.processes or 1):
        limit = _quote(own, "autoscale" if own.worker.autoscale else "concurrency")
        text = f"{_quote(own, 'processes')} runs more tasks at once than {limit}, because each process has a slot"
        yield SettingsWarning(text, f"set processes = {slots} for that worker")


def _misplaced_drop_in(path: Path) -> Iterator[SettingsWarning]:
    """Find a file in conf.d that is named after one of several services, all of which read it."""
    services = sorted(path.parents[1].glob("*.ini")) if path.parent.name == DROP_IN_DIRECTORY else []
    meant = [each for each in services if re.search(rf"(^|[-_.]){re.escape(each.stem)}[-_.]", path.name)]
    if meant and len(services) > 1:
        text = f"{path} applies to every INI file in {path.parents[1]}, and not only to {meant[0].name}"
        yield SettingsWarning(text, f"move it to {meant[0]}{OWN_DROP_INS}/, or rename it if it is meant for all")


def _unread_environment(path: Path, settings: Settings) -> Iterator[SettingsWarning]:
    """Find the file that the unit's EnvironmentFile= gives to the service alone."""
    variables = path.with_suffix(".env")
    if path.parent == SERVICE_DIRECTORY and settings.worker.environment_file is None and variables.exists():
        text = f"Only systemd reads {variables}, so neither a reload nor another command gets its variables"
        yield SettingsWarning(text, f"set [worker] environment_file = {variables}, and let the service's user read it")


def _ambiguous_variables(settings: Settings) -> Iterator[SettingsWarning]:
    file = settings.worker.environment_file
    found = [] if file is None else read_variables(read_file(Path(file))).ambiguous
    for line, doubt in found[:MAX_SHOWN_PROBLEMS]:
        text, _, fix = doubt.partition(": ")
        fix += ". If the project reads this file itself, remove it from [worker] environment_file"
        yield SettingsWarning(f"{file}:{line}: {text}", fix)


def _other_user(settings: Settings) -> Iterator[SettingsWarning]:
    """Find a service whose unit has another user than its INI file."""
    wanted = settings.worker.user
    actual = os.environ.get("USER")
    if INSTANCE_VARIABLE in os.environ and wanted and not wanted.isdecimal() and wanted != actual:
        text = f"The service runs as {actual}, although [worker] user is {wanted}, because its unit decides that"
        yield SettingsWarning(text, "run greenworker service install again, or change User= in the unit")


def _value(settings: Settings, key: str) -> Any:
    return getattr(getattr(settings, KEYS[key]), key)


def _quote(settings: Settings, key: str) -> str:
    """Return a setting as in a file, and where it was set."""
    text = ROW_BY_NAME[KEYS[key], key].kind.format(_value(settings, key))
    return f"{key} = {text} ({settings.origin(KEYS[key], key)})"
