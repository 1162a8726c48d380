"""Finding the pool name before patching: it imports nothing that gets patched, and agrees with the full loader."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.cli.pool_choice import choose_pool
from tests.support.programs import load_program


def test_import_loads_no_module_that_needs_patching() -> None:
    code = load_program("early/light_imports")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize(
    "arguments",
    [
        ["-P", "eventlet"],
        ["-Peventlet"],
        ["-P=eventlet"],
        ["--pool", "eventlet"],
        ["--pool=eventlet"],
        ["--worker-pool=EVENTLET"],
        ["-A", "shop", "-c", "10", "-P", "threads", "-P", "eventlet", "-Q", "a,b"],
        ["shop.add", "2", "--kwargs", '{"P": 1}', "--pool=eventlet", "--", "-P", "solo"],
    ],
)
def test_pool_flag_is_found_in_every_spelling(arguments: list[str]) -> None:
    assert choose_pool(["worker", *arguments], {"GREENWORKER_WORKER_POOL": "threads"}) == "eventlet"


def test_precedence_is_environment_then_files_then_default(tmp_path: Path) -> None:
    ini = tmp_path / "shop.ini"
    ini.write_text("nonsense\n[worker]\nPool = solo ; no comment\npool = eventlet\n")
    assert choose_pool([], {}) == "gevent"
    assert choose_pool(["-C", str(ini)], {}) == "gevent"
    ini.write_text("nonsense\n[worker]\nPool = eventlet\npool = solo\n")
    assert choose_pool(["-C", str(ini)], {}) == "eventlet"
    assert choose_pool([], {"GREENWORKER_CONFIG": str(ini)}) == "eventlet"
    assert choose_pool(["-C", str(ini)], {"GREENWORKER_WORKER_POOL": "threads"}) == "threads"


@pytest.mark.parametrize("arguments", [["-P"], ["-P", "nonsense"], ["-C"], ["-C", "/no/such/file"], ["-C", "a\0b"]])
def test_invalid_input_falls_back_to_default_pool(arguments: list[str]) -> None:
    assert choose_pool(arguments, {}) == "gevent"
