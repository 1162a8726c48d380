"""Chooses the environments in which the full tier runs each scenario.

A parameter is part of a test's *environment* if all its values consist of ``WORDS``, or if an ``environment`` mark
names it. A *scenario* is a test with one value for each of its other parameters. Every scenario runs, and keeps its
cases of the quick tier.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import pytest

BROKERS = {"rabbitmq", "classic", "quorum", "redis", "postgresql", "sqlite", "sqs"}
POOLS = {"gevent", "eventlet", "threads", "solo"}
CHILD = {"process", "child", "children"}
APPS = {"celery", "project", "app", "native", "own"}
WORDS = BROKERS | POOLS | CHILD | APPS | {"green", "long", "short"}

# The tests of brokers, pools and faults
EACH_BROKER_AND_POOL = ("tests/integration/broker/", "tests/unit/pool/", "tests/unit/green/", "tests/fault/")

Case = pytest.Function


def rotate(cases: Iterable[Case], seed: str) -> Iterator[Case]:
    """Yield the cases that run with this seed."""
    tests = defaultdict(list)
    for case in cases:
        if hasattr(case, "callspec") and not case.get_closest_marker("every_environment"):
            tests[case.nodeid.partition("[")[0]].append(case)
        else:
            yield case
    for cases_of_test in tests.values():
        names = _environment_parameters(cases_of_test)
        if not names or not any(case.get_closest_marker("full") for case in cases_of_test):
            yield from cases_of_test
            continue
        scenarios = defaultdict(list)
        for case in cases_of_test:
            scenario = [value for name, value in case.callspec.params.items() if name not in names]
            scenarios[repr(scenario)].append(case)
        for scenario in scenarios.values():
            yield from _choose(_shuffled(scenario, names, seed), names)


def rank(seed: str, name: str) -> bytes:
    """Return a sort key that shuffles names, in the same way in every process."""
    return hashlib.sha256(f"{seed} {name}".encode()).digest()


def _environment_parameters(cases: Sequence[Case]) -> list[str]:
    marked = {name for mark in cases[0].iter_markers("environment") for name in mark.args}
    names = []
    for name in cases[0].callspec.params:
        if name in marked or all(_is_environment(case.callspec.params[name]) for case in cases):
            names.append(name)
    return names


def _is_environment(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_environment, value))
    return isinstance(value, str) and set(re.split("[ -]", value)) <= WORDS


def _shuffled(scenario: Sequence[Case], names: Sequence[str], seed: str) -> list[Case]:
    """Tests that get their environment from a fixture may share its worker, so a file has one order for all of them."""
    direct = _words([mark.args[0] for mark in scenario[0].iter_markers("parametrize") if "indirect" not in mark.kwargs])
    if _words(names) <= direct:
        return sorted(scenario, key=lambda case: rank(seed, case.nodeid))
    return sorted(scenario, key=lambda case: rank(seed, f"{case.path.name} {_environment(case, names)}"))


def _choose(scenario: Sequence[Case], names: Sequence[str]) -> list[Case]:
    """Return the quick cases, the first case, and a few others that cover what ``_required`` asks for.

    If the scenario has long cases, exactly one of them runs.
    """
    long = [case for case in scenario if "long" in _environment(case, names)]
    short = [case for case in scenario if case not in long]
    chosen = [case for case in scenario if not case.get_closest_marker("full")]
    chosen.append((long or short)[0])
    required = {case: _required(case, names) for case in scenario}
    missing = set().union(*(required[case] for case in short))
    missing.difference_update(*(required[case] for case in chosen))
    while missing:
        best = max(short, key=lambda case: len(required[case] & missing))
        chosen.append(best)
        missing -= required[best]
    return chosen


def _required(case: Case, names: Sequence[str]) -> set[str]:
    """Return the parts of a case's environment that its scenario must run in once."""
    words = _words(_environment(case, names))
    required = {"child" if words & CHILD else "green"}
    if case.nodeid.startswith(EACH_BROKER_AND_POOL):
        required |= words & (BROKERS | POOLS)
    return required


def _environment(case: Case, names: Sequence[str]) -> list[object]:
    return [case.callspec.params[name] for name in names]


def _words(values: object) -> set[str]:
    return set(re.findall(r"[^\W_]+", repr(values)))
