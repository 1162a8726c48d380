"""The released API stays available: names, parameters, commands, flags, settings, exit codes, routes, metrics."""

from __future__ import annotations

from tests.support.repository import public_api


def test_released_api_is_still_available() -> None:
    missing = [f"{subject}: {item}" for subject, item in sorted(public_api.read_snapshot() - public_api.entries())]
    assert not missing, "released, and gone now (keep an alias for what is renamed):\n" + "\n".join(missing)
