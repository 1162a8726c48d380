"""A Celery project's service is upgraded under traffic, with the settings that 0.12.0's doctor has written for it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.repository.released import released
from tests.systemd.container import REPOSITORY, Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(960)]


def test_auto_is_refused_until_the_owner_sets_a_number(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    skip_or_fail(request, missing())
    with Container(tmp_path / "container") as container:
        container.copy(released("0.12.0", tmp_path) / "greenworker", "/versions/old/greenworker")
        container.copy(REPOSITORY / "greenworker", "/versions/new/greenworker")
        output = container.run_with_projects(Path(__file__).with_name("doctors_file.sh"))

    print(output)
    told = labelled(output)
    assert "never" not in told
    assert "[worker] concurrency = auto" in told["its file"]
    assert told["installed"] == told["added"] == told["checked again"] == "0"
    assert told["like prefork"] == "child"
    assert told["checked"] == "78 said"
    assert told["reloaded"] == "1 said"
    assert told["after the refusal"] == "green in the same processes"
    assert told["restarted"] == "0 with 50 slots"
    assert told["with its file"] == told["after the upgrade"] == "green"
    assert list(map(int, told["runs"].split())) == list(range(int(told["sent"])))
    assert told["tracebacks"] == "0"
