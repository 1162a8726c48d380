"""The changelog and the workflows agree with the package about its version and the supported Pythons."""

from __future__ import annotations

import re

import pytest

import greenworker
from tests.support.worker import REPOSITORY


def test_changelog_begins_with_this_version() -> None:
    listed = re.findall(r"^## (\d\S*)", (REPOSITORY / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert listed[0] == greenworker.__version__


@pytest.mark.parametrize("workflow", ["tests.yml", "release.yml"])
def test_workflow_covers_each_supported_python(workflow: str) -> None:
    supported = re.findall(r"Python :: (3\.\d+)", (REPOSITORY / "setup.cfg").read_text())
    named = re.findall(r"\b3\.\d+\b", (REPOSITORY / ".github" / "workflows" / workflow).read_text())
    assert set(named) == set(supported)
