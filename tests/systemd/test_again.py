"""Running ``service install`` again with other flags, who may read a service's files, and what its status says."""

from __future__ import annotations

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
        return container.run_with_projects(Path(__file__).with_name("again.sh"))


@pytest.fixture
def told(request: pytest.FixtureRequest, output: str) -> dict[str, str]:
    skip_or_fail(request, missing())
    print(output)
    return labelled(output)


def test_an_ambiguous_variable_stops_an_installation_but_no_service(told: dict[str, str]) -> None:
    assert told["an ambiguous line"] == "78 said"
    assert told["an ambiguous line later"] == "logged"


def test_an_environment_file_that_the_senders_cannot_read_is_named(told: dict[str, str]) -> None:
    assert told["a private .env"] == "69 said"


def test_the_users_group_reads_neither_secrets_nor_tasks(told: dict[str, str]) -> None:
    assert told["first run"] == "0"
    assert told["its secrets are readable"] == "yes no"
    assert told["modes"] == "700 600"


def test_later_flags_take_effect_and_earlier_ones_stay(told: dict[str, str]) -> None:
    assert told["with HTTP"] == "0 listens"
    assert told["another umask"] == told["installed again"] == "0 mail 0077"
    assert told["with a group"] == "0 5"
    assert told["its user, who is no member"] == "5 no"


def test_a_failed_reload_or_restart_leaves_the_earlier_settings(told: dict[str, str]) -> None:
    assert told["a failed reload"] == "70 0"
    assert told["a failed restart"] == "70 0077"


def test_senders_reach_a_service_whose_file_names_no_state_directory(told: dict[str, str]) -> None:
    assert told["a file written by hand"] == "0 5"


def test_services_are_listed(told: dict[str, str]) -> None:
    assert told["list"] == "shop running /srv/shop proj celery,mail"
    assert told["list afterwards"] == "1"


def test_a_crash_loop_is_not_taken_for_a_missing_broker(told: dict[str, str]) -> None:
    assert told["a crash loop"] == told["a loop of failed starts"] == "shown"
