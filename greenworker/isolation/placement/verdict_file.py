"""Verdicts as JSON, for the file that keeps them across restarts, and for the workers that ask this one.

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


def to_rows(verdicts: Mapping[str, Verdict]) -> dict[str, dict[str, Any]]:
    """Return the verdicts that were learned, as plain data."""
    return {
        name: {**verdict._asdict(), "cause": verdict.cause.value, "hazard": verdict.hazard and list(verdict.hazard)}
        for name, verdict in verdicts.items()
        if verdict.cause in LEARNED
    }


def from_rows(rows: Any) -> dict[str, Verdict]:
    """Reverse ``to_rows``. Skip what is damaged, or comes from a later release."""
    return _parse(rows, _from_row)


def _parse(rows: Any, convert: Callable[[Any], Verdict]) -> dict[str, Verdict]:
    verdicts = {}
    for name, row in rows.items() if isinstance(rows, dict) else ():
        try:
            verdicts[name] = convert(row)
        except (AttributeError, KeyError, OverflowError, TypeError, ValueError) as exc:
            logger.debug("Ignoring the verdict on task %.200r, so it is learned again: %r", name, exc)
    return {name: verdict for name, verdict in verdicts.items() if verdict.cause in LEARNED}


def _from_row(row: Any) -> Verdict:
    return Verdict(
        cause=Cause(row["cause"]),
        detail=str(row["detail"]),
        since=min(_number(row["since"]), time.time()),  # another machine's clock may be ahead
        returns=min(int(_number(row["returns"])), MAX_RETURNS),
        version=str(row["version"]),
        cpu=_number(row["cpu"]),
        waited=_number(row["waited"]),
        hazard=_hazard(row["hazard"]),
    )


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
    return Verdict(Cause.WAS_GREEN, waited=_number(row["waited"]))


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
    """The file in ``directory`` that the workers with one ``key`` share. The latest verdict on a name wins."""

    def __init__(self, directory: Path, key: str) -> None:
        self._path = directory / f"verdicts-{key}.json"
        self._old_path = directory / f"isolation-{key}.json"
        self._has_warned = False

    def read(self) -> dict[str, Verdict]:
        return from_rows(_read(self._path))

    def read_old(self) -> dict[str, Verdict]:
        """Return what the releases up to 0.8.0 have learned."""
        return _parse(_read(self._old_path), _from_old_row)

    def save(self, changed: Mapping[str, Verdict]) -> None:
        """Write these verdicts, and keep the others that the file has."""
        verdicts = self.read()
        for name, verdict in changed.items():
            saved = verdicts.pop(name, verdict)
            verdicts[name] = saved if saved.since > verdict.since else verdict
        temporary = self._path.with_suffix(f".{os.getpid()}.tmp")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.write_text(json.dumps(to_rows(dict(list(verdicts.items())[-MAX_ROWS:]))))
            temporary.replace(self._path)
        except OSError as exc:
            if not self._has_warned:
                logger.info(
                    "Cannot save where tasks run, so it will be learned again after a restart: %s. "
                    "Set [worker] state_directory to a writable directory",
                    exc,
                )
            self._has_warned = True


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_text())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as exc:
        logger.debug("Ignoring %s, so where tasks run is learned again: %r", path, exc)
        return {}
