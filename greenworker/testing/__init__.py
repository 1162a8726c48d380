"""A pytest plugin for projects that use greenworker. docs/how-to/testing.md describes its fixtures.

pytest discovers the plugin automatically and loads it in every run where greenworker is installed, so this module
imports only pytest.
"""

from __future__ import annotations

try:
    import pytest  # noqa: F401 - imported only for a clear error message
except ImportError as exc:
    raise ImportError(
        "greenworker.testing is a pytest plugin, but pytest is not installed: pip install pytest"
    ) from exc
