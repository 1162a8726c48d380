"""Finds servers in the active conda environment, where a user without root has them: see MAINTAINING.md."""

from __future__ import annotations

import os
from pathlib import Path


def in_conda(name: str) -> Path | None:
    """Return the path of this file or folder in the environment, or None if there is none."""
    prefix = os.environ.get("CONDA_PREFIX")
    if prefix and Path(prefix, name).exists():
        return Path(prefix, name)
    return None
