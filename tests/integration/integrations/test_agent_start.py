"""The worker tolerates what APM agents do at start-up. ``conformance/test_agents`` runs the real agents."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import load_program
from tests.support.worker import REPOSITORY, Worker

APP = 'from greenworker import App\napp = App("shop")\n'


@pytest.mark.full
def test_opentelemetry_starts_after_patching(tmp_path: Path) -> None:
    launcher = [str(Path(sys.executable).with_name("opentelemetry-instrument"))]
    source = f'{APP}import sys\nprint("instrumented:", "opentelemetry.instrumentation.celery" in sys.modules)\n'
    environ = {f"OTEL_{kind}_EXPORTER": "none" for kind in ("TRACES", "METRICS", "LOGS")}
    files = {"shop.py": source}
    with Worker(tmp_path, app="shop", files=files, environ=environ, launcher=launcher, start_timeout=50) as worker:
        assert "instrumented: True" in worker.output
        assert "Incompatible with green threads" not in worker.output


def test_mutually_delegating_import_hooks_are_each_called_once() -> None:
    command = [sys.executable, "-c", load_program("agents/two_hooks")]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout.split() == ["first", "second"], done.stderr
