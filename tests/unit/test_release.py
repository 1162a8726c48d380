"""The changelog and the workflows agree with the package about its version and the supported Pythons."""

from __future__ import annotations

import re

import pytest

import greenworker
from tests.support.repository.released import RELEASES
from tests.support.worker import REPOSITORY


def test_changelog_lists_this_version_and_all_releases_latest_first() -> None:
    listed = re.findall(r"^## (\d\S*)", (REPOSITORY / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert listed == list(dict.fromkeys([greenworker.__version__, *reversed(RELEASES)]))


@pytest.mark.parametrize("workflow", ["tests.yml", "release.yml"])
def test_workflow_covers_each_supported_python(workflow: str) -> None:
    supported = re.findall(r"Python :: (3\.\d+)", (REPOSITORY / "setup.cfg").read_text())
    named = re.findall(r"\b3\.\d+\b", (REPOSITORY / ".github" / "workflows" / workflow).read_text())
    assert set(named) == set(supported)
