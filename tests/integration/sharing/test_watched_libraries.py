"""The tests of large libraries pass under the watch for shared state. Run this on each Python after changing it."""

import re
import subprocess
import sys

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.worker import environment

pytestmark = [pytest.mark.packages, pytest.mark.timeout(900)]

SUITES = {
    "networkx": ["classes", "algorithms.shortest_paths", "algorithms.traversal", "algorithms.components"],
    "sympy": ["logic", "sets", "unify", "strategies", "multipledispatch"],
}


@pytest.mark.parametrize("library", SUITES)
def test_the_watch_changes_no_outcome(library, tmp_path):
    packages = install("watched-libraries", ["--no-compile", "networkx==3.5", "sympy==1.14.0"], timeout=300.0)
    (tmp_path / "watched_library.py").write_text(load_program("sharing/watched_library"))
    environ = environment(tmp_path, {"WATCHED": library, "PYTHONHASHSEED": "0", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
    environ["PYTHONPATH"] += f":{packages}"
    suites = [f"{library}.{each}" for each in SUITES[library]]

    def run_tests(*options):
        command = [sys.executable, "-m", "pytest", "-q", "-rA", "-m", "not slow", *options, "--pyargs", *suites]
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
        return re.findall(r"^(PASSED|FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE), done.stdout

    expected, output = run_tests()
    passed = sum(outcome == "PASSED" for outcome, _ in expected)
    assert passed > 300, output
    outcomes, output = run_tests("-p", "watched_library")
    assert outcomes == expected
    (reads,) = re.findall(r"read (\d+) variables", output)
    assert int(reads) > 1000
    assert "Cannot watch" not in output
    print(f"{passed} tests of {library} passed, with {reads} variables read")
