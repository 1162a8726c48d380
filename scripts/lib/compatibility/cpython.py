"""Runs CPython's regression tests inside a task, and compares the outcomes with plain Python's and prefork's.

A test that plain Python passes must pass in our child, unless a prefork child fails it too. It must pass in a green
task, unless ``cpython_known.toml`` says why not. An unexpected failure is run again alone before it counts, because
some of these tests depend on timing or leave things behind.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple

from scripts.lib.compatibility import harness

MODULES = (  # the slowest first
    "multiprocessing_spawn", "multiprocessing_fork", "multiprocessing_forkserver", "concurrent_futures", "socket",
    "subprocess", "signal", "threading", "ssl", "os", "queue", "select", "selectors", "fcntl", "pty", "tempfile",
    "shutil",
)  # fmt: skip
PROJECT = "scripts.lib.compatibility.cpython_project"
OUTPUT = harness.REPOSITORY / ".cache" / "compatibility" / "cpython-runs"
KNOWN = tomllib.loads(Path(__file__).with_name("cpython_known.toml").read_text())
HANG_TIMEOUT = 20.0  # plus three times what the test takes in plain Python


class Result(NamedTuple):
    outcome: str  # passed, failed, skipped, hung or crashed
    detail: str = ""
    seconds: float = 0.0


Results = dict[str, Result]


@contextmanager
def start(place: str, folder: Path) -> Iterator[Popen[bytes]]:
    if place == "plain":
        with harness.running(f"python -m {PROJECT} {folder}", folder) as process:
            yield process
    else:
        with harness.worker(place, f"{PROJECT}:app", folder) as (client, process):
            client.send_task("run_tests", [str(folder)], ignore_result=True)
            yield process


def follow(journal: Path, process: Popen[bytes], plain: Results) -> tuple[list[str], Results]:
    """Read ``journal`` until the run finishes, hangs or crashes. Return the tests to be run, and the results."""
    found, results, current, fixture = None, {}, None, ""
    deadline = time.monotonic() + harness.START_TIMEOUT
    with journal.open() as file:
        line = ""
        while True:
            alive = process.poll() is None
            line += file.readline()
            if not line.endswith("\n"):
                if not alive or time.monotonic() > deadline:
                    break
                time.sleep(0.1)
                continue
            event, line = json.loads(line), ""
            found, current = event.get("found", found), event.get("started")
            fixture += event.get("fixture", "")
            if "test" in event:
                results[event["test"]] = Result(event["outcome"], event["detail"], event["seconds"])
            if "finished" in event:  # those that never started were stopped by their class or module
                return found, dict.fromkeys(found, Result("failed" if fixture else "skipped", fixture)) | results
            usual = plain[current].seconds if current in plain else 0 if plain else HANG_TIMEOUT
            deadline = time.monotonic() + HANG_TIMEOUT + 3 * usual
    if found is None:
        raise RuntimeError(f"the tests did not start: see {journal.with_name('log')}")
    if culprit := current or next((test for test in found if test not in results), None):
        results[culprit] = Result("hung" if alive else "crashed", f"see {journal.with_name('log')}")
    return found, results


def run(place: str, module: str, wanted: list[str] | None, plain: Results) -> Results:
    """Run the ``wanted`` tests, or all. After a hang or a crash, a new process runs the rest."""
    results: Results = {}
    while wanted != []:
        folder = Path(tempfile.mkdtemp(prefix=f"{place}-", dir=OUTPUT / module))
        (folder / "wanted.json").write_text(json.dumps([f"test_{module}", wanted]))
        (folder / "journal").touch()
        with start(place, folder) as process:
            found, more = follow(folder / "journal", process, plain)
        results |= more
        wanted = [test for test in found if test not in results]
    return results


def failures(results: Results) -> list[str]:
    return [test for test, result in results.items() if result.outcome != "passed"]


def known_kind(test: str) -> str | None:
    return next((kind for kind, entry in KNOWN.items() if any(re.search(each, test) for each in entry["tests"])), None)


def compare(module: str, places: list[str], pattern: str) -> list[tuple[str, str, str, Result]]:
    """Return the environment, test, verdict and result of each of the module's tests that plain Python passes."""
    shutil.rmtree(OUTPUT / module, ignore_errors=True)
    (OUTPUT / module).mkdir(parents=True)
    plain = run("plain", module, None, {})
    tests = [test for test, result in plain.items() if result.outcome == "passed" and re.search(pattern, test)]
    if not tests and not pattern:
        raise RuntimeError(f"plain Python passed no test of test_{module}: see {OUTPUT / module}")
    rows = []
    for place in places:
        known = {test: kind for test in tests if place == "green" and (kind := known_kind(test))}
        results = run(place, module, [test for test in tests if test not in known], plain)
        results |= run(place, module, list(known), plain)  # separately: some of them shut the worker down
        for test, result in results.items():
            if result.outcome == "passed":
                verdict = "passed"
            elif test in known:
                verdict = f"known: {known[test]}"
            elif result.outcome == "skipped" and test.endswith(".test_closerange"):
                verdict = "known: needs consecutive free descriptors"  # which depends on what the process has closed
            elif not failures(run(place, module, [test], plain)):
                verdict = "passed alone"
            elif place == "child" and failures(run("prefork", module, [test], plain)):
                verdict = "prefork fails too"
            else:
                verdict = "UNEXPECTED"
            rows.append((place, test, verdict, result))
        print(f"{module}, {place}: {dict(Counter(row[2] for row in rows if row[0] == place))}", flush=True)
    (OUTPUT / module / "results.json").write_text(json.dumps(rows, indent=1))
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/test-compatibility cpython", description=__doc__)
    parser.add_argument("modules", nargs="*", default=MODULES, help=f"default: {' '.join(MODULES)}")
    parser.add_argument("--only", choices=["green", "child"], help="default: both")
    parser.add_argument("-k", default="", metavar="REGEX", help="compare only the tests that match")
    parser.add_argument("--jobs", type=int, default=4, help="modules at once (default: 4)")
    options = parser.parse_args()
    harness.require_loopback_only()
    places = [options.only] if options.only else ["green", "child"]
    with ThreadPoolExecutor(options.jobs) as pool:
        modules = pool.map(partial(compare, places=places, pattern=options.k), options.modules)
        rows = [row for module in modules for row in module]
    for place, test, verdict, result in rows:
        if verdict != "passed" and not verdict.startswith("known"):
            print(f"\n{place}, {verdict}: {test} {result.outcome}\n{result.detail[-1000:]}")
    print(f"\nPython {sys.version.split()[0]}; logs and all results are in {OUTPUT}")
    for (place, verdict), count in sorted(Counter((row[0], row[2]) for row in rows).items()):
        print(f"{count:6} {place}: {verdict}")
    return 0 if rows and all(row[2] != "UNEXPECTED" for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
