"""Measures a cell: its contenders in turn, round after round, so that what disturbs the machine disturbs them all."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console

from benchmarks import environments
from benchmarks.brokers import Brokers
from benchmarks.cells import CELLS
from benchmarks.contenders import Contender, find
from benchmarks.record import Measured, Rounds
from benchmarks.trial import Trial

SHOWN_SLOTS = 1_000  # in the commands that are shown


def measure(name: str, contenders: Sequence[str], rounds: int, brokers: Brokers, console: Console) -> Measured:
    """Measure the cell ``name`` ``rounds`` times. A contender that fails is out, and its reason is kept."""
    measured = Measured.here()
    for number in range(rounds):
        for who in contenders if number % 2 == 0 else reversed(contenders):  # so that no place in a round is better
            with console.status(f"{name}, round {number + 1} of {rounds}: {who}"):
                _measure_once(name, who, measured, brokers)
    return measured


def _measure_once(name: str, who: str, measured: Measured, brokers: Brokers) -> None:
    contender = find(who).with_events() if CELLS[name].events else find(who)
    if CELLS[name].conda:
        contender = contender.on_conda()
    rounds = measured.contenders.setdefault(who, Rounds("", shown(contender)))
    if rounds.failed:
        return
    try:
        package = contender.package or contender.environment
        rounds.version = f"{package} {environments.version(contender.environment, package)}"
        rounds.openssl = environments.openssl(contender.environment)
        rounds.figures.append(CELLS[name].measure(Trial(contender, brokers)))
    except Exception as exc:  # whatever it is, it is told, and the others are measured all the same
        rounds.failed = f"{type(exc).__name__}: {exc}"


def shown(contender: Contender) -> str:
    """Its command, as the page shows it."""
    return contender.command.format(slots=SHOWN_SLOTS, broker="$BENCH_BROKER")
