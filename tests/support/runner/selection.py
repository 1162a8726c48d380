"""A pytest plugin for scripts/test: selects the cases of a tier or a job. Without it, every environment runs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import PurePath

import pytest

from tests.support.runner.checkout import touched_files
from tests.support.runner.rotation import rank, rotate
from tests.support.tiers import JOBS

TOUCHED_COMMITS = 10
TOUCHED_CASES = 40  # about two minutes on two cores
TOUCHED_TIMEOUT = 180  # cases that ask for more are left to the full tier

# Where a folder of the package is tested, besides the folders of its own name in tests/unit and tests/integration
ALSO_TESTED_IN = {
    "base": ["integration/worker"],
    "broker": ["fault"],
    "celery_compat": ["conformance"],
    "cli": ["integration/control", "integration/diagnosis"],
    "consumer": ["fault"],
    "django": ["integration/integrations"],
    "middleware": ["integration/execution"],
    "pool": ["fault", "integration/worker"],
    "protocol": ["conformance"],
    "scheduling": ["integration/limits"],
    "service": ["integration/worker"],
    "settings": ["integration/worker"],
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=("fast", "quick", "touched", "full", *JOBS), default="quick")
    parser.addoption("--rotation", default="", help="the seed that chooses each scenario's environment")
    parser.addoption("--every-environment", action="store_true")


def pytest_report_header(config: pytest.Config) -> list[str]:
    if config.option.tier in {"fast", "quick"} or config.option.every_environment:
        return []
    return [f"environments: --rotation={config.option.rotation}"]


@pytest.hookimpl(trylast=True)  # after -k, so that the environment is one of those that it selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    option = config.option
    chosen = [item for item in items if _is_in(option.tier, item)]
    if not option.every_environment:
        chosen = set(rotate(chosen, option.rotation))
    if option.tier == "touched":
        paths = tests_of(touched_files(config.rootpath, TOUCHED_COMMITS))
        sample = _sample([item for item in chosen if item.nodeid.startswith(paths)], option.rotation)
        chosen = sample + [item for item in chosen if _is_in("quick", item)]
    keep_only([*chosen, *_named(config, items)], config, items)


def keep_only(chosen: Iterable[pytest.Item], config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect all other items, and keep the order."""
    kept = set(chosen)
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]


def tests_of(files: Iterable[str]) -> tuple[str, ...]:
    """Return the folders and files with the tests of these files."""
    paths = []
    for file in files:
        match PurePath(file).parts:
            case "greenworker", folder, _, *_:
                folders = [f"unit/{folder}", f"integration/{folder}", *ALSO_TESTED_IN.get(folder, [])]
                paths += [f"tests/{each}/" for each in folders]
            case "docs" | "examples", *_:
                paths.append("tests/integration/manual/")
            case "tests", *_:
                paths.append(file)
    return tuple(paths)


def _is_in(tier: str, item: pytest.Item) -> bool:
    marks = {mark.name for mark in item.iter_markers()}
    if tier in JOBS:
        return tier in marks or (tier == "fuzz" and "hypothesis" in marks)
    if marks.intersection(JOBS):
        return False
    if tier in {"full", "touched"}:
        return True
    return "full" not in marks and (tier == "quick" or "fast" in marks)


def _sample(items: Sequence[pytest.Item], seed: str) -> list[pytest.Item]:
    """Return a bounded number of short cases that the quick tier lacks, each from another test."""
    cases = {}
    for item in sorted(items, key=lambda item: rank(seed, item.nodeid)):
        timeout = item.get_closest_marker("timeout")
        is_short = timeout is None or timeout.args[0] <= TOUCHED_TIMEOUT
        if is_short and item.get_closest_marker("full"):
            cases.setdefault(item.nodeid.partition("[")[0], item)
    return list(cases.values())[:TOUCHED_CASES]


def _named(config: pytest.Config, items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Return the cases whose whole id is on the command line. They run whatever their tier and environment."""
    return [item for item in items if item.nodeid in config.args]
