"""mypy and pyright infer a task's argument and result types, and report exactly the invalid calls."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[3]
CALLS = REPOSITORY / "tests" / "support" / "app" / "typed_calls.py"
WRONG = {number for number, line in enumerate(CALLS.read_text().splitlines(), 1) if line.endswith("# wrong")}


@pytest.mark.full
def test_mypy_reports_only_invalid_calls() -> None:
    """Without a cache, mypy checks the whole package first."""
    command = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", str(CALLS)]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=600, cwd=REPOSITORY)
    reported = {int(number) for number in re.findall(r"typed_calls\.py:(\d+): error", done.stdout)}
    assert reported == WRONG, done.stdout + done.stderr


@pytest.mark.packages
def test_pyright_reports_only_invalid_calls(tmp_path: Path) -> None:
    """Downloads pyright (38 MB) from the npm registry."""
    if shutil.which("npx") is None:
        pytest.skip("npx is not there: apt-get install npm")
    shutil.copy(CALLS, tmp_path)
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(REPOSITORY)]}))
    command = ["npx", "--yes", "pyright", "--outputjson", "--project", str(tmp_path), "--pythonpath", sys.executable]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=300, cwd=tmp_path)
    found = json.loads(done.stdout)["generalDiagnostics"]
    reported = {each["range"]["start"]["line"] + 1 for each in found if each["severity"] == "error"}
    assert reported == WRONG, found
