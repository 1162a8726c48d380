"""Untrusted input is decoded or rejected with a reason: no crash, no hang, and no code execution.

The targets are in tests/support/fuzz/targets.py. Hypothesis mutates valid inputs. In the job `fuzz`, atheris adds
coverage-guided fuzzing.
"""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from greenworker.protocol.serialization import decode
from tests.support.fuzz.guard import run_guarded
from tests.support.fuzz.targets import EVIL_PICKLE, TARGETS
from tests.support.worker import REPOSITORY

SECONDS = 60  # of atheris for each target


@pytest.mark.parametrize("name", TARGETS)
def test_valid_input_is_handled_safely(name: str) -> None:
    for seed in TARGETS[name].seeds:
        run_guarded(TARGETS[name], seed)


@pytest.mark.parametrize("name", TARGETS)
@settings(suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data())
def test_mutated_input_is_handled_safely(name: str, data: st.DataObject) -> None:
    target = TARGETS[name]
    damaged = bytearray(data.draw(st.sampled_from(target.seeds)))
    pieces = st.binary(max_size=4) | st.sampled_from(target.words)
    places = st.integers(0, len(damaged))
    for at, length, piece in data.draw(st.lists(st.tuples(places, st.integers(0, 20), pieces), min_size=1, max_size=5)):
        damaged[at : at + length] = piece
    run_guarded(target, bytes(damaged))


def test_guard_detects_code_execution() -> None:
    """With pickle accepted, the same bytes do execute code."""
    careless = replace(TARGETS["redis_message"], run=lambda body: decode(body, *PICKLE, accept=("pickle",)))
    with pytest.raises(Exception, match=r"pickle\.find_class"):
        run_guarded(careless, EVIL_PICKLE)


PICKLE = ("application/x-python-serialize", "binary")


@pytest.mark.fuzz
@pytest.mark.skipif(importlib.util.find_spec("atheris") is None, reason="atheris has no build for this machine")
@pytest.mark.parametrize("name", TARGETS)
def test_atheris_finds_nothing(name: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.support.fuzz", name, str(SECONDS)]
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env={"PYTHONPATH": str(REPOSITORY)},
        capture_output=True,
        text=True,
        errors="replace",
        timeout=5 * SECONDS,
        check=False,
    )
    found = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert (done.returncode, found) == (0, {}), done.stderr[-5_000:]
