"""The benchmark ``deploys``: when a worker has caught up, which runs are wrong, and what the edits do."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from rich.console import Console

from benchmarks import deploys, page, record
from benchmarks.cells import NO_DISK
from benchmarks.deploys import CATCH_UP, LATER_WAIT, QUEUED, WRONG, Order
from benchmarks.record import Measured, Rounds
from benchmarks.tables import goals, show
from tests.support.programs import PROGRAMS

PROGRAM = PROGRAMS / "deploys_benchmark" / "overlap.py"


def order(sent_at: float, started_at: float | None) -> Order:
    return Order("ann", sent_at, started_at, ["ann"])


def backlog(started_at: float) -> list[Order]:
    return [order(0, started_at) for _ in range(QUEUED)]


def test_catching_up_includes_the_tasks_that_arrived_meanwhile() -> None:
    orders = [*backlog(10), order(2, 12), order(11.5, 13), order(20, 23)]
    assert deploys.summarize(orders, started_at=1) == {CATCH_UP: 11, LATER_WAIT: 3, WRONG: 0}


def test_one_queued_task_that_is_passed_over_delays_catching_up() -> None:
    orders = [order(0, 30), *backlog(0.5)[1:], order(6, 6)]
    assert deploys.caught_up_at(orders) == 30


def test_a_worker_that_stays_behind_gets_no_figure() -> None:
    with pytest.raises(RuntimeError, match="expected the worker to catch up"):
        deploys.summarize([*backlog(10), order(2, None)], started_at=0)


@pytest.mark.parametrize("keys", [["bob"], [], ["ann", "ann"]], ids=["other key", "lost", "repeated"])
def test_wrong_runs_are_counted(keys: list[str]) -> None:
    orders = backlog(1)
    orders[3].keys = keys
    assert deploys.summarize(orders, started_at=0)[WRONG] == 1


def test_only_the_unsafe_edit_mixes_up_overlapping_runs(tmp_path: Path) -> None:
    package = deploys.copy_project(tmp_path)
    for start in deploys.STARTS:
        if start.edit is not None:
            start.edit.apply(package)
    modules = [module for module in deploys.MODULES for _ in range(2)]
    orders = [Order(f"customer{number}", 0) for number in range(len(modules))]
    with deploys.api_server(orders) as address:
        environ = {"PYTHONPATH": str(tmp_path), "BENCH_SERVER": address}
        subprocess.run([sys.executable, PROGRAM, *modules], env=environ, check=True, timeout=60)
    wrong = [module for module, each in zip(modules, orders, strict=True) if not each.is_right]
    assert deploys.UNSAFE_EDIT.edit is not None
    assert wrong == [deploys.UNSAFE_EDIT.edit.module]


def test_an_edit_that_changes_nothing_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="expected 'missing' in"):
        deploys.Edit("prices", "missing", "").apply(deploys.copy_project(tmp_path))


def test_figures_reach_the_goals_the_console_and_the_page() -> None:
    figures = {}
    for tens, start in enumerate(deploys.STARTS, start=1):
        for ones, unit in enumerate(deploys.UNITS):
            figures[start.figure(unit)] = 10.0 * tens + ones
    cell = Measured("2026-01-01", "a machine", "", {NO_DISK: Rounds("greenworker 1.0", "", [figures] * 3)})
    assert [value for _, value in goals("deploys", cell)] == [10, 20, 22, 30, 32, 40, 165]
    console = Console(width=80)
    with console.capture() as printed:
        show("deploys", cell, console)
    assert "unsafe edit: wrong runs 53 (53-53)" in " ".join(printed.get().split())
    text = page.files({**record.read(), "deploys": cell})[page.PAGE]()
    assert "| First start | 10 | 11 | 12 | 13 | 14 | `deploys` |\n| Same code | 20 |" in text
