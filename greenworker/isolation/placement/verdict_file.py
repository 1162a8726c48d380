"""Verdicts as JSON: for the file that keeps them across restarts, the broker, and the workers that ask this one.

Up to 0.8.0, the file had another name and format. That one is read but never changed, so a rollback finds it intact.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from greenworker.isolation.placement.footprints import NO_RECORD, Footprint
from greenworker.isolation.placement.verdict_history import MAX_VERSIONS
from greenworker.isolation.placement.verdicts import LEARNED, MAX_RETURNS, Cause, Verdict
from greenworker.sharing.hazards import KINDS, Hazard

logger = logging.getLogger("greenworker.isolation.verdict_file")  # the released name

MAX_ROWS = 10_000
OLD_PINS = {
    "fork": Cause.FORK,
    "terminal": Cause.TERMINAL,
    "shared state": Cause.SHARES,
    "wait": Cause.WAITS_IN_C,
    "failures": Cause.FAILS,
    "leak": Cause.LEAKS,
}
OLD_SIGN = "a run has failed with "

Histories = dict[str, list[Verdict]]  # by task name, newest first


def to_rows(histories: Mapping[str, list[Verdict]]) -> dict[str, dict[str, Any]]:
    """Return the histories as plain data. A row is the newest verdict, which is all that 0.9.0 reads of it."""
    return {
        name: {**_to_row(history[0]), "earlier": [_to_row(each) for each in history[1:]]}
        for name, history in histories.items()
        if history
    }


def _to_row(verdict: Verdict) -> dict[str, Any]:
    row = {**verdict._asdict(), "cause": verdict.cause.value, "footprint": dict(verdict.footprint)}
    if verdict.hazard is not None:
        row["hazard"] = list(verdict.hazard._replace(needs_restart=False))
    return row


def from_rows(rows: Any) -> Histories:
    """Reverse ``to_rows``. Skip what is damaged, or comes from a later release."""
    return _parse(rows, _from_row)


def _parse(rows: Any, convert: Callable[[Any], Verdict]) -> Histories:
    if not isinstance(rows, dict):
        return {}
    histories: Histories = {}
    for name, row in rows.items():
        for each in [row, *_earlier(row)]:
            try:
                verdict = convert(each)
            except (AttributeError, KeyError, OverflowError, RecursionError, TypeError, ValueError) as exc:
                logger.debug("Ignoring a verdict on task %.200r, so it is learned again: %r", name, exc)
                continue
            if verdict.cause in LEARNED:
                histories.setdefault(name, []).append(verdict)
    return histories


def _earlier(row: Any) -> list[Any]:
    earlier = row.get("earlier") if isinstance(row, dict) else None
    return earlier[: 2 * MAX_VERSIONS] if isinstance(earlier, list) else []


def _from_row(row: Any) -> Verdict:
    warm_up = row.get("warm_up")
    return Verdict(
        cause=Cause(row["cause"]),
        detail=str(row["detail"]),
        since=min(_number(row["since"]), time.time()),  # another machine's clock may be ahead
        returns=min(int(_number(row["returns"])), MAX_RETURNS),
        version=str(row["version"]),
        cpu=_number(row["cpu"]),
        waited=_number(row["waited"]),
        hazard=_hazard(row["hazard"]),
        footprint=_footprint(row.get("footprint")),
        warm_up=None if warm_up is None else _number(warm_up),
        globals_version=str(row.get("globals_version", "")),
    )


def _footprint(parts: Any) -> Footprint:
    if parts is None:
        return {NO_RECORD: ""}
    return {str(part): str(checksum) for part, checksum in parts.items()}


def _from_old_row(row: Any) -> Verdict:
    evidence = str(row.get("evidence", ""))
    since = _number(row.get("pinned_at", 0))
    cause = OLD_PINS.get(row.get("pinned"))
    if _number(row.get("gevent_seen_at", 0)) > 0 and not row["moved"]:
        return Verdict(Cause.USES_GEVENT, since=row["gevent_seen_at"])
    if evidence.startswith(OLD_SIGN):
        return Verdict(Cause.SHARING_ERROR, evidence.removeprefix(OLD_SIGN).strip('"'), since)
    if cause is not None:
        returns = MAX_RETURNS if cause is Cause.FAILS else 1  # a whole trial has confirmed those failures
        return Verdict(cause, evidence, since, returns, hazard=_hazard(row.get("hazard")))
    if row["moved"]:
        return Verdict(Cause.BLOCKS, f"{1000 * row['blocked'] / max(row['runs'], 1):.0f} ms")
    return Verdict(Cause.WAS_GREEN, waited=_number(row["waited"]), footprint=_footprint(None))


def _number(value: Any) -> float:
    if not 0 <= value < math.inf:
        raise ValueError(f"expected a number from 0 up, got {value}")
    return float(value)


def _hazard(fields: Any) -> Hazard | None:
    if not fields:
        return None
    hazard = Hazard(*fields)
    if hazard.kind not in KINDS or list(map(type, hazard)) != [str, str, str, bool, bool, str, int, str, str, int, int]:
        raise ValueError(f"expected the fields of a finding, got {fields}")
    return hazard._replace(needs_restart=False)


class VerdictFile:
    """The file in ``directory`` that the workers with one ``key`` share."""

    def __init__(self, directory: Path, key: str) -> None:
        self._path = directory / f"verdicts-{key}.json"
        self._old_path = directory / f"isolation-{key}.json"
        self._has_warned = False
        self._ignored: set[Path] = set()  # each is logged once, because the file is read every few seconds

    def read(self) -> Histories:
        return from_rows(self._read(self._path))

    def read_old(self) -> Histories:
        """Return what the releases up to 0.8.0 have learned."""
        return _parse(self._read(self._old_path), _from_old_row)

    def save(self, changed: Mapping[str, list[Verdict]]) -> None:
        """Write these histories, and keep the others that the file has."""
        rows = [(name, history) for name, history in self.read().items() if name not in changed]
        rows += changed.items()
        temporary = self._path.with_suffix(f".{os.getpid()}.tmp")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.write_text(json.dumps(to_rows(dict(rows[-MAX_ROWS:]))))
            temporary.replace(self._path)
        except OSError as exc:
            if not self._has_warned:
                logger.info(
                    "Cannot save where tasks run in a file, so a restart depends on the broker's copy: %s. "
                    "Set [worker] state_directory to a writable directory",
                    exc,
                )
            self._has_warned = True

    def _read(self, path: Path) -> Any:
        try:
            return json.loads(path.read_text())
        except (FileNotFoundError, NotADirectoryError, PermissionError):  # saving reports an unusable directory
            return {}
        except (OSError, ValueError, RecursionError) as exc:
            if path not in self._ignored:
                self._ignored.add(path)
                logger.info("Ignoring %s, so only the broker's verdicts are remembered: expected JSON: %s", path, exc)
            return {}
