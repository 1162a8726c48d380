"""What was measured as text, for the console."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from statistics import median
from textwrap import shorten

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from benchmarks.cells import CELLS, Goal, Medians
from benchmarks.record import Measured

REASON_LENGTH = 300


def rows(measured: Measured) -> Iterator[list[str]]:
    """A heading, then a row for each contender: its name, and the median of each figure with its least and most."""
    units = next((list(medians) for medians in measured.medians().values()), [])
    yield ["", *units]
    for name, rounds in measured.contenders.items():
        if rounds.figures:
            yield [name, *(_spread([figures[unit] for figures in rounds.figures]) for unit in units)]
        else:
            yield [name, f"did not run: {reason(rounds.failed)}", *[""] * (len(units) - 1)]


def goals(name: str, measured: Measured) -> Iterator[tuple[Goal, float]]:
    """The goals of a cell with what was reached, but for those whose contenders were not measured."""
    medians = measured.medians()
    for goal in CELLS[name].goals:
        value = _read(goal.value, medians)
        if value is not None:
            yield goal, value


def against_commits(measured: Measured) -> Iterator[str]:
    """A line for each figure of greenworker: how many times that of an older commit it is, in the median of the rounds.

    Rounds are compared one by one, since the machine's own speed changes from minute to minute.
    """
    for who, then in measured.contenders.items():
        ours, at, _ = who.partition("@")
        if at and then.figures:
            both = list(zip(measured.contenders[ours].figures, then.figures, strict=False))
            for unit in then.figures[0]:
                if ratios := [new[unit] / old[unit] for new, old in both if old[unit]]:
                    yield f"{unit}: {_spread(ratios)} times that of {who}"


def show(name: str, measured: Measured, console: Console) -> None:
    """Print a cell: its title, its table, and a line for each goal."""
    lines = list(rows(measured))
    if CELLS[name].tall and all(rounds.figures for rounds in measured.contenders.values()):
        lines = [list(column) for column in zip(*lines, strict=True)]
    heading, *body = lines
    table = Table(box=None)
    for column in heading:
        table.add_column(column, justify="right" if column else "left", no_wrap=True)
    for row in body:
        table.add_row(*map(escape, row))  # a name may have brackets, as in [host *]
    console.print(f"\n[bold]{name}[/]: {CELLS[name].title}", highlight=False)
    console.print(table)
    for goal, value in goals(name, measured):
        console.print(f"  {number(value)} {goal.text}: {verdict(goal, value, measured)}", highlight=False)
    for line in against_commits(measured):
        console.print(f"  {line}", highlight=False)
    if CELLS[name].note:
        console.print(CELLS[name].note, highlight=False)


def verdict(goal: Goal, value: float, measured: Measured) -> str:
    """Whether it was reached; if not, also what the broker allows, where that is less."""
    wanted = f"at least {goal.least:g}" if goal.least is not None else f"at most {goal.most:g}"
    if goal.met(value):
        return f"reached ({wanted})"
    bound = None if goal.bound is None else _read(goal.bound, measured.medians())
    if bound is not None and not goal.met(bound):
        return f"not reached ({wanted}), nor by the floor: {number(bound)}"
    return f"not reached ({wanted})"


def _read(value: Callable[[Medians], float], medians: Medians) -> float | None:
    """None where a contender was not measured."""
    try:
        return value(medians)
    except KeyError:
        return None


def reason(failed: str) -> str:
    return shorten(failed, REASON_LENGTH)


def number(value: float) -> str:
    """Three digits are enough."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _spread(values: Sequence[float]) -> str:
    if len(values) == 1:
        return number(values[0])
    return f"{number(median(values))} ({number(min(values))}-{number(max(values))})"
