"""A supervisor that a script starts with ``&`` inherits SIGINT and SIGQUIT as ignored."""

from __future__ import annotations

import signal

import pytest

from tests.support.scene import OpenScene


@pytest.mark.full
def test_supervisor_stops_on_sigquit_inherited_as_ignored(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite")
    before = signal.signal(signal.SIGQUIT, signal.SIG_IGN)
    try:
        with scene.worker(arguments=["--processes", "1"]) as supervisor:
            assert supervisor.stop(signal.SIGQUIT, timeout=20) == 0
    finally:
        signal.signal(signal.SIGQUIT, before)
