"""How check-config and the worker report errors in boot steps."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.errors import EXIT_CONFIG, EXIT_SOFTWARE
from tests.support.programs import load_program

FILES = {
    "shop/tasks.py": "from greenworker import App\n\napp = App('shop')\n",
    "shop/alive.py": load_program("steps_with_mistakes/alive"),
    "shop.ini": "[worker]\nsteps = shop.alive:Alive\n",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A folder with a project that has a custom boot step."""
    (tmp_path / "shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def greenworker(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "greenworker", *arguments, "-C", "shop.ini"]
    environ = {**os.environ, "STATE_DIRECTORY": str(folder)}
    return subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=60, check=False)


MISTAKES = {
    "requires = ('pol',)": (
        EXIT_CONFIG,
        r"Alive \(\S*shop/alive\.py:4\) refers to unknown step 'pol' .* are: timer, hub",
    ),
    "requires = ('shop.alive:Alive',)": (EXIT_CONFIG, r"circular dependency.*Alive"),
    "requires = 'no', 1 / 0": (
        EXIT_CONFIG,
        r"\[worker\] steps: shop\.alive:Alive: expected module:Class .*ZeroDivision",
    ),
}


@pytest.mark.quick_cases("requires = ('pol',)")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_step_definition_errors_are_reported_before_startup(project: Path, mistake: str) -> None:
    exit_code, text = MISTAKES[mistake]
    module = project / "shop" / "alive.py"
    module.write_text(module.read_text().replace('requires = ("timer",)', mistake))
    for arguments in (("check-config",), ("worker", "-A", "shop.tasks")):
        ended = greenworker(project, *arguments)
        assert ended.returncode == exit_code, ended.stderr
        assert re.search(text, ended.stderr), ended.stderr
        assert "Traceback" not in ended.stderr


@pytest.mark.quick_cases("raise ValueError('no licence today')")
@pytest.mark.parametrize(
    ("fault", "exit_code", "text"),
    [
        ("worker.nothing", EXIT_CONFIG, "AttributeError: 'WorkController' object has no attribute 'nothing'"),
        ("raise ValueError('no licence today')", EXIT_SOFTWARE, "ValueError: no licence today"),
    ],
)
def test_failing_step_is_named_in_error(project: Path, fault: str, exit_code: int, text: str) -> None:
    module = project / "shop" / "alive.py"
    module.write_text(
        module.read_text().replace("def start(self, worker):\n", f"def start(self, worker):\n        {fault}\n")
    )
    ended = greenworker(project, "worker", "-A", "shop.tasks")
    assert ended.returncode == exit_code
    assert re.search(rf"step shop\.alive:Alive \(\S*shop/alive\.py:4\) could not start at line 8: {text}", ended.stderr)
