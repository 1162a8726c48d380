"""Measures greenworker beside the workers that its users could pick instead, on private brokers.

Contenders take turns within one run; only ratios within a run compare. Of each, the median is printed, and the rounds'
least and most in brackets.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from rich.console import Console

from benchmarks import calls, guard, page, pairs, processors, record
from benchmarks.brokers import Brokers
from benchmarks.cells import CELLS, OURS
from benchmarks.environments import find_commit
from benchmarks.run import measure
from benchmarks.tables import show


def main() -> int:
    """Run the cells that the command line names, all by default."""
    arguments = read_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that brokers and workers are ended then, too
    processors.keep_to_brokers()
    console = Console()
    with tempfile.TemporaryDirectory(prefix="greenworker-bench-") as folder:
        brokers = Brokers(Path(folder))
        try:
            if arguments.pairs:
                compare_pairs(arguments, brokers, console)
                return 0
            if arguments.calls:
                return 0 if calls.check(brokers, console, arguments.commits) else 1
            if arguments.check:
                results = [calls.check(brokers, console), guard.check(brokers, console)]
                return 0 if all(results) else 1
            for name in arguments.cells or CELLS:
                contenders = choose(name, arguments.against, arguments.commits)
                rounds = 1 if CELLS[name].once and not arguments.report else arguments.rounds
                measured = measure(name, contenders, rounds, brokers, console)
                show(name, measured, console)
                if arguments.report:
                    record.write({**record.read(), name: measured})
                    page.write()
        finally:
            brokers.close()
    return 0


def compare_pairs(arguments: argparse.Namespace, brokers: Brokers, console: Console) -> None:
    """Run the pairs that the command line names, all by default, with a second set of servers."""
    with tempfile.TemporaryDirectory(prefix="greenworker-bench-") as folder, closing(Brokers(Path(folder))) as others:
        for name in arguments.cells or pairs.PAIRS:
            for against in arguments.commits or [None]:
                pairs.compare(name, against, arguments.rounds, (brokers, others), console)


def read_arguments() -> argparse.Namespace:
    """Read the command line; where something is wrong with it, end the program and say what."""
    cells = "\n".join(f"  {name:<20}{cell.title}" for name, cell in CELLS.items())
    paired = "\n".join(f"  {name:<20}{pair.title}" for name, pair in pairs.PAIRS.items())
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=__doc__,
        epilog=f"cells:\n{cells}\n\nwith --pairs:\n{paired}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cells", nargs="*", metavar="CELL", help="what to measure (default: all)")
    parser.add_argument(
        "--against",
        metavar="NAME,...",
        type=lambda text: tuple(name.strip() for name in text.split(",") if name.strip()),
        help="only these beside greenworker, by the beginnings of their names: celery,dramatiq,floor,...; "
        "a commit's hash, tag or branch stands for greenworker as it was then",
    )
    parser.add_argument(
        "--rounds",
        type=int,
        default=5,
        metavar="N",
        help="how often each contender is measured; once in some cells, except for --report (default: 5)",
    )
    parser.add_argument(
        "--report", action="store_true", help="keep the figures, and rewrite docs/explanation/performance.md"
    )
    parser.add_argument("--check", action="store_true", help="what CI does: fail if greenworker has become slow")
    parser.add_argument(
        "--calls", action="store_true", help="only the part of --check that counts calls; it takes --against COMMIT"
    )
    parser.add_argument(
        "--pairs",
        action="store_true",
        help="compare the CPU time of two workers that run at once on one core; it takes --against COMMIT, or "
        f"--against {pairs.SAME} to show the error of the method",
    )
    arguments = parser.parse_args()
    arguments.commits = []
    known = pairs.PAIRS if arguments.pairs else CELLS
    unknown = set(arguments.cells) - set(known)
    if unknown:
        parser.error(f"no such cell: {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    if arguments.rounds < 1:
        parser.error(f"--rounds: expected 1 or more, got {arguments.rounds}")
    if arguments.report and arguments.rounds < page.MIN_ROUNDS:
        parser.error(f"--report: expected {page.MIN_ROUNDS} rounds or more, got {arguments.rounds}")
    if arguments.check and (arguments.cells or arguments.against or arguments.report):
        parser.error("--check measures what it needs: leave out cells, --against and --report")
    if arguments.calls and (arguments.cells or arguments.check or arguments.report):
        parser.error("--calls measures what it needs: leave out cells, --check and --report")
    if arguments.pairs and (arguments.check or arguments.calls or arguments.report):
        parser.error("--pairs only prints its figures: leave out --check, --calls and --report")
    if arguments.against is None:
        return arguments
    if arguments.report:
        parser.error("--report keeps cells with all their contenders: leave out --against")
    arguments.commits = find_commits(arguments, parser)
    return arguments


def find_commits(arguments: argparse.Namespace, parser: argparse.ArgumentParser) -> list[str]:
    """Return the commits that ``--against`` names. End the program if a name is neither one nor a contender's."""
    names = set()
    if not (arguments.calls or arguments.pairs):
        names = {who for name in arguments.cells or CELLS for who in CELLS[name].contenders}
    commits = []
    for name in arguments.against:
        if any(who.startswith(name) for who in names):
            continue
        if arguments.pairs and name == pairs.SAME:
            commits.append(name)
        elif commit := find_commit(name):
            commits.append(commit)
        elif not names:
            parser.error(f"--against: expected a commit with --{'calls' if arguments.calls else 'pairs'}, got {name}")
        else:
            cells = f" in {', '.join(arguments.cells)}" if arguments.cells else ""
            parser.error(
                f"--against: no commit and nobody{cells} is called {name}; there are {', '.join(sorted(names))}"
            )
    return commits


def choose(cell: str, against: tuple[str, ...] | None, commits: Sequence[str]) -> list[str]:
    """Who is measured: greenworker now and at ``commits``, and those of the others whose names begin as ``against``."""
    ours, *others = CELLS[cell].contenders
    if against is not None:
        others = [who for who in others if who == OURS or who.startswith(against)]
    return [ours, *(f"{ours}@{commit}" for commit in commits), *others]


if __name__ == "__main__":
    sys.exit(main())
