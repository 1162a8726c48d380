"""``service install --from`` with units that only systemd, or their running worker, can explain."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.systemd.container import Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(960)]


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    if missing():
        return ""
    with Container(tmp_path_factory.mktemp("systemd")) as container:
        return container.run_with_projects(Path(__file__).with_name("old_units.sh"))


@pytest.fixture
def told(request: pytest.FixtureRequest, output: str) -> dict[str, str]:
    skip_or_fail(request, missing())
    print(output)
    return labelled(output)


def test_what_cannot_be_known_is_refused(told: dict[str, str]) -> None:
    assert told["no such unit"] == told["a stopped script"] == told["a missing file"] == "64 said"


def test_each_command_gets_a_worker(told: dict[str, str]) -> None:
    assert told["two commands"] == "0 first second 3"


def test_a_script_is_read_from_its_running_worker(told: dict[str, str]) -> None:
    assert told["a running script"] == '0 celery,hooks ["redis://127.0.0.1:7391/2"]'


def test_the_variables_are_those_that_systemd_gives(told: dict[str, str]) -> None:
    assert json.loads(told["its variables"]) == ["Shop<a@b>", "north", "/var/lib/shop", "one\ntwo"]


def test_the_service_works_alike_once_the_old_unit_has_stopped(told: dict[str, str]) -> None:
    assert told["plain"] == "0 said"
    assert told["its test task"] == "said"
    assert told["its limits"] == "1.500000s infinity"
    assert told["the old unit"] == "inactive"
    assert told["its settings"] == "10m celery,mail 5"
    assert told["its slots"] == "as in Celery"
    assert told["its files"] == '"secret"'
    assert told["its reload"] == "0"
