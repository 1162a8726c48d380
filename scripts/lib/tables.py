"""Fills in the generated tables in handwritten pages.

Each table follows a comment that names it: ``<!-- TABLE, made by scripts/generate -->``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from greenworker.bootsteps import Step
from greenworker.consumer.steps import STEPS as CONSUMER_STEPS
from greenworker.integrations.catalog import INTEGRATIONS, Versions
from greenworker.supervisor.web.metrics import METRICS
from greenworker.worker.steps import STEPS as WORKER_STEPS

PAGES = Path(__file__).resolve().parents[2] / "docs"
MARK = re.compile(r"(<!-- (.+), made by scripts/generate -->\n\n)(?:.+\n)+")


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


def _integrations() -> Iterator[str]:
    yield from ("| Name | What it changes | Tested with | In children |", "|---|---|---|---|")
    for row in INTEGRATIONS.values():
        tested = _versions(row.tested) if row.tested else f"Python's `{row.module}`"
        yield f"| `{row.name}` | {row.change} | {tested} | {'yes' if row.in_children else 'no'} |"


def _versions(tested: Versions) -> str:
    package = tested.package.partition("[")[0]
    if tested.oldest == tested.newest:
        return f"{package} {tested.newest}"
    return f"{package} {tested.oldest} and {tested.newest}"


def _steps() -> Iterator[str]:
    yield from ("| Blueprint | Steps, in order |", "|---|---|")
    yield f"| worker, started once | {_names(WORKER_STEPS)} |"
    yield f"| consumer, started with each connection | {_names(CONSUMER_STEPS)} |"


def _names(steps: tuple[type[Step[Any]], ...]) -> str:
    return ", ".join(f"`{step.name}`" for step in steps)


TABLES: Mapping[str, Callable[[], Iterator[str]]] = {
    "metrics": _metrics,
    "steps": _steps,
    "integrations": _integrations,
}
