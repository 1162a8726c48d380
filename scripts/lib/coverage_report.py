"""The two ends of ``scripts/test --coverage``: ``prepare FOLDER`` before the tests, and ``report FOLDER`` after them.

In between, tests/support/repository/coverage_recorder.py writes to FOLDER/records. The report leaves coverage.py's
combined data in FOLDER/data, and its pages in FOLDER/html.
"""

from __future__ import annotations

import shutil
import sys
import sysconfig
from collections import defaultdict
from pathlib import Path

import coverage

from tests.support.repository import coverage_recorder

LISTED_FILES = 20  # as many as fit on a screen; the HTML report has all


def prepare(folder: Path) -> None:
    """Empty ``folder``, and make this environment's interpreter start the recorder whenever its variable is set."""
    if folder.exists():
        shutil.rmtree(folder)
    (folder / "records").mkdir(parents=True)
    # A sitecustomize module on PYTHONPATH would not do, because the tests give their workers another PYTHONPATH.
    site_packages = Path(sysconfig.get_path("purelib"))
    link = site_packages / "coverage_recorder.py"
    link.unlink(missing_ok=True)
    link.symlink_to(Path(coverage_recorder.__file__).resolve())
    hook = f"import os; {coverage_recorder.RECORDS_VARIABLE!r} in os.environ and __import__('{link.stem}').start()\n"
    link.with_suffix(".pth").write_text(hook)


def read_records(records: Path) -> dict[str, set[int]]:
    """Return the lines that ran in any process, by file."""
    lines: dict[str, set[int]] = defaultdict(set)
    for record in records.iterdir():
        *rows, _ = record.read_text().split("\n")  # the last is empty, or was cut short by SIGKILL
        for row in rows:
            path, _, numbers = row.partition("\t")
            lines[path].update(map(int, numbers.split()))
    return lines


def report(folder: Path) -> None:
    """Combine the records, write the HTML report, and print the files with the most missed lines and the total."""
    lines = read_records(folder / "records")
    if not lines:
        sys.exit(f"expected records of the package's lines in {folder / 'records'}, found none: did any test run?")
    files = sorted(Path(coverage_recorder.PACKAGE).rglob("*.py"))
    measurement = coverage.Coverage(data_file=folder / "data", config_file=False)
    data = measurement.get_data()
    data.add_lines({str(file): lines[str(file)] for file in files})
    percent = measurement.html_report(directory=str(folder / "html"), title="Coverage of greenworker")

    rows = []
    for file in files:
        _, statements, _, missed, _ = measurement.analysis2(str(file))
        rows.append((len(missed), len(statements), file.relative_to(coverage_recorder.PACKAGE)))
    rows.sort(reverse=True)
    print(f"\n{'missed':>7} {'of':>6}  file")
    for missed_count, statement_count, name in rows[:LISTED_FILES]:
        print(f"{missed_count:>7} {statement_count:>6}  {name}")
    total_missed = sum(row[0] for row in rows)
    total = sum(row[1] for row in rows)
    print(f"{total_missed:>7} {total:>6}  in total: {percent:.1f} % of the statements ran")
    print(f"The report is in {folder / 'html/index.html'}")


if __name__ == "__main__":
    command = {"prepare": prepare, "report": report}[sys.argv[1]]
    command(Path(sys.argv[2]))
