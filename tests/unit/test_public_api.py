"""Nothing that was released disappears: names, parameters, commands, flags, settings, exit codes, routes, metrics."""

from __future__ import annotations

from tests.support import public_api


def test_everything_that_was_released_is_still_there() -> None:
    missing = [f"{subject}: {item}" for subject, item in sorted(public_api.read_snapshot() - public_api.entries())]
    assert not missing, "released, and gone now (keep an alias for what is renamed):\n" + "\n".join(missing)
