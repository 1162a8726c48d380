"""A Celery project's service is upgraded under traffic, with the settings that 0.11.0's doctor has written for it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.repository.released import released
from tests.systemd.container import REPOSITORY, Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(960)]


def test_its_task_runs_in_children_until_the_owner_says_green(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    skip_or_fail(request, missing())
    with Container(tmp_path / "container") as container:
        container.copy(released("0.11.0", tmp_path) / "greenworker", "/versions/old/greenworker")
        container.copy(REPOSITORY / "greenworker", "/versions/new/greenworker")
        output = container.run_with_projects(Path(__file__).with_name("doctors_file.sh"))

    print(output)
    told = labelled(output)
    assert "never" not in told
    assert "[task deliver] isolation = auto" in told["its file"]
    assert told["installed"] == told["added"] == told["checked"] == told["installed again"] == "0"
    assert told["like prefork"] == told["after the upgrade"] == "child"
    assert told["after saying yes"] == "green"
    assert list(map(int, told["runs"].split())) == list(range(int(told["sent"])))
    assert told["tracebacks"] == "0"
