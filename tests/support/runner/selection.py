"""A pytest plugin for scripts/test: selects the cases of a tier or a job. Without it, every environment runs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.runner.checkout import touched_files
from tests.support.runner.rotation import rank, rotate
from tests.support.tiers import JOBS

TOUCHED_COMMITS = 10
TOUCHED_CASES = 40
TOUCHED_TIMEOUT = 180  # cases that ask for more are left to the full tier

# Where a folder of the package is tested, besides the folders of its own name in tests/unit and tests/integration
ALSO_TESTED_IN = {
    "base": ["integration/worker"],
    "broker": ["fault", "integration/limits", "integration/results"],
    "celery_compat": ["conformance"],
    "cli": ["integration/control", "integration/diagnosis"],
    "consumer": ["fault"],
    "control": ["integration/diagnosis"],
    "django": ["integration/integrations"],
    "execution": [
        f"integration/{each}" for each in ("calls", "isolation", "limits", "scheduling", "sharing", "watchdog")
    ],
    "pool": ["fault", "integration/worker"],
    "protocol": ["conformance"],
    "service": ["integration/worker"],
    "settings": ["integration/worker"],
    "watch": ["integration/sharing"],
    "worker": ["integration/beat"],
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=("fast", "quick", "touched", "full", *JOBS), default="quick")
    parser.addoption("--rotation", default="", help="the seed that chooses each scenario's environment")
    parser.addoption("--every-environment", action="store_true")


def pytest_report_header(config: pytest.Config) -> list[str]:
    lines = []
    if config.option.tier not in {"fast", "quick"} and not config.option.every_environment:
        lines.append(f"environments: --rotation={config.option.rotation}")
    if config.option.tier == "touched":
        folders = sorted({path.rpartition("/")[0].removeprefix("tests/") for path in _touched_tests(config)})
        lines.append(f"up to {TOUCHED_CASES} cases of the full tier from: {', '.join(folders) or 'nowhere'}")
    return lines


@pytest.hookimpl(trylast=True)  # after -k, so that the environment is one of those that it selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    option = config.option
    chosen = [item for item in items if _is_in(option.tier, item)]
    if not option.every_environment:
        chosen = set(rotate(chosen, option.rotation))
    if option.tier == "touched":
        paths = _touched_tests(config)
        sample = _sample([item for item in chosen if item.nodeid.startswith(paths)], option.rotation)
        chosen = sample + [item for item in chosen if _is_in("quick", item)]
    keep_only([*chosen, *_named(config, items, set(chosen))], config, items)
    if option.tier == "full":
        _extend_timeouts(items, config.getoption("timeout", None) or 0)


def keep_only(chosen: Iterable[pytest.Item], config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect all other items, and keep the order."""
    kept = set(chosen)
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]


def _extend_timeouts(items: Iterable[pytest.Item], seconds: float) -> None:
    """Give each test at least ``seconds``: a slow test's mark must not leave it less time than the others have."""
    for item in items:
        timeout = item.get_closest_marker("timeout")
        if timeout is not None and timeout.args[0] < seconds:
            item.add_marker(pytest.mark.timeout(seconds), append=False)


def _touched_tests(config: pytest.Config) -> tuple[str, ...]:
    """Return the folders and files with the tests of what the latest commits touch."""
    paths = []
    for file in touched_files(config.rootpath, TOUCHED_COMMITS):
        match Path(file).parts:
            case "greenworker", folder, _, *_:
                folders = [f"unit/{folder}", f"integration/{folder}", *ALSO_TESTED_IN.get(folder, [])]
                paths += [f"tests/{each}/" for each in folders]
            case "docs" | "examples", *_:
                paths.append("tests/integration/manual/")
            case "tests", *_, name if name.startswith("test_"):
                paths.append(file)
    return tuple(path for path in paths if (config.rootpath / path).exists())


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


def _named(config: pytest.Config, items: Sequence[pytest.Item], chosen: set[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield what the command line names, whatever its tier: a case, or a test of which none is ``chosen``."""
    for argument in config.args:
        file, _, name = argument.partition("::")
        path = Path(file).resolve()
        cases = [item for item in items if name in {item.name, item.originalname} and item.path.resolve() == path]
        if chosen.isdisjoint(cases):
            yield from cases
