"""Builds the placement of a worker without a worker."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from greenworker.isolation.children.limits import ChildLimits
from greenworker.isolation.placement.candidates import Candidates
from greenworker.isolation.placement.decisions import Setup
from greenworker.isolation.placement.evidence import Placement
from greenworker.isolation.placement.footprints import RunningCode
from greenworker.isolation.placement.table import Project, VerdictTable
from greenworker.isolation.placement.verdict_file import VerdictFile
from greenworker.isolation.placement.verdicts import Cause, Verdict

from greenworker.base.clock import Timer
from greenworker.green.backends import get_backend
from greenworker.sharing.hazards import Hazards
from greenworker.sharing.source import ProjectCode


def make_placement(
    causes: Mapping[str, Cause], limits: ChildLimits, folder: Path, timer: Timer, *, is_prefork: bool
) -> Placement:
    """Return a placement that examines nothing."""
    table = VerdictTable(
        {name: Verdict(cause) for name, cause in causes.items()},
        Setup(is_prefork, can_examine=False),
        Project(RunningCode(ProjectCode(()), "1")),
        VerdictFile(folder, "key"),
        Hazards(),
    )
    candidates = Candidates(table, limits.children(), lambda hazard: None)
    return Placement(limits=limits, table=table, candidates=candidates, backend=get_backend("threads"), timer=timer)
