"""Fills in the generated tables in handwritten pages.

Each table follows a comment that names it: ``<!-- TABLE, made by scripts/generate -->``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from greenworker.base.catalog import brokers, celery, green, integrations, runs
from greenworker.base.catalog.guard import parse_version
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.bootsteps import Step
from greenworker.consumer.steps import STEPS as CONSUMER_STEPS
from greenworker.supervisor.web.metrics import METRICS
from greenworker.worker.steps import STEPS as WORKER_STEPS

PAGES = Path(__file__).resolve().parents[2] / "docs"
MARK = re.compile(r"(<!-- (.+), made by scripts/generate -->\n\n)(?:.+\n)+")
CATALOG_ROWS = (*integrations.ROWS, *green.ROWS, *runs.ROWS, *brokers.ROWS, *celery.ROWS)


def files() -> dict[str, Callable[[], str]]:
    """Return the generator function of each page that has such a table, by path."""
    pages = [page for page in PAGES.rglob("*.md") if MARK.search(page.read_text())]
    return {str(page.relative_to(PAGES.parent)): partial(_filled, page) for page in pages}


def _filled(page: Path) -> str:
    return MARK.sub(lambda found: found[1] + "\n".join(TABLES[found[2]]()) + "\n", page.read_text())


def _metrics() -> Iterator[str]:
    yield from ("| Metric and labels | Description |", "|---|---|")
    for row in METRICS:
        labels = f"{{{', '.join(row.labels)}}}" if row.labels else ""
        yield f"| `{row.name}{labels}` | {row.help} |"


def _integrations(in_children: bool) -> Iterator[str]:
    """Integrations that make the same change share a row."""
    names: dict[str, list[str]] = {}
    for row in INTEGRATIONS.values():
        if row.in_children == in_children:
            names.setdefault(row.change, []).append(f"`{row.name}`")
    yield from ("| Name | What it changes |", "|---|---|")
    for change, alike in names.items():
        yield f"| {', '.join(alike)} | {change} |"


def _tested_versions() -> Iterator[str]:
    """Each package appears once, with the widest range of versions that a row of the catalog names."""
    oldest_first = sorted((row.tested for row in CATALOG_ROWS), key=lambda tested: parse_version(tested.oldest))
    widest: dict[str, str] = {}
    for tested in oldest_first:
        widest.setdefault(tested.package, str(tested))
    yield f"The tested versions are {', '.join(sorted(widest.values(), key=str.lower))}."


def _steps() -> Iterator[str]:
    yield from ("| Blueprint | Steps, in order |", "|---|---|")
    yield f"| worker, started once | {_names(WORKER_STEPS)} |"
    yield f"| consumer, started with each connection | {_names(CONSUMER_STEPS)} |"


def _names(steps: tuple[type[Step[Any]], ...]) -> str:
    return ", ".join(f"`{step.name}`" for step in steps)


TABLES: Mapping[str, Callable[[], Iterator[str]]] = {
    "metrics": _metrics,
    "steps": _steps,
    "integrations for the worker's process": partial(_integrations, in_children=False),
    "integrations for all processes": partial(_integrations, in_children=True),
    "tested versions": _tested_versions,
}
