"""Each kind of project under a real systemd, from the README's command to a task that its web process has sent."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.repository.released import released
from tests.systemd.container import REPOSITORY, Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(960)]
HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    if missing():
        return ""
    with Container(tmp_path_factory.mktemp("systemd")) as container:
        return container.run_with_projects(HERE / "senders.sh")


@pytest.fixture
def told(request: pytest.FixtureRequest, output: str) -> dict[str, str]:
    skip_or_fail(request, missing())
    print(output)
    return labelled(output)


def test_one_command_serves_each_kind_of_project(told: dict[str, str]) -> None:
    assert told["celery"] == told["django"] == "0 said 5"
    assert told["own app"] == "0 said 5"
    assert told["other brokers"] == "0"


def test_the_file_says_that_djangos_tasks_run_one_at_a_time(told: dict[str, str]) -> None:
    assert told["its concurrency"] == "concurrency = 1"
    assert told["more at once"] == "0 0 concurrency = 100"


def test_the_installation_and_the_doctor_say_what_differs(told: dict[str, str]) -> None:
    assert told["another queue"] == told["another broker"] == "69 said"
    assert told["the doctor"] == "1 said"
    assert told["the doctor after it"] == "1"  # it does not vouch for what only the test task shows
    assert told["a second service"] == "69 said 5"


def test_a_test_task_finds_what_equal_urls_hide(told: dict[str, str]) -> None:
    assert told["its test task"] == "said"
    assert told["its test task in Django"] == "1"
    assert told["another prefix"] == "69 said not said"
    assert told["a key"] == "69 said"
    assert told["left behind"] == "0"


def test_a_broker_may_have_two_names(told: dict[str, str]) -> None:
    assert told["another name of the broker"].split()[0] == "0"


def test_an_environment_file_is_named_until_it_is_read(told: dict[str, str]) -> None:
    assert told["unread .env"] == "said"
    assert told["another name of the broker"].endswith("not said")


def test_another_user_gets_an_error_until_their_group_is_named(told: dict[str, str]) -> None:
    assert told["another user"] == "1 0"
    assert told["with their group"] == "0 5"


def test_senders_and_commands_follow_their_own_service(told: dict[str, str]) -> None:
    assert told["a command without -C"] == "0 said"
    assert told["a broker as a flag"] == "0 5"
    assert told["another checkout"] == "1"
    assert told["uninstalled"] == "0 0"


def test_a_new_service_reads_the_file_that_the_app_names(told: dict[str, str]) -> None:
    assert told["its own file"] == "0 5 quiet"
    assert told["the file in OPTIONS"] == "0 5"


def test_the_installation_says_how_to_run_the_tasks_that_were_sent_before(told: dict[str, str]) -> None:
    assert told["a task from before"] == "has run"


def test_an_upgrade_keeps_the_broker_and_its_tasks(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    skip_or_fail(request, missing())
    with Container(tmp_path / "container") as container:
        container.copy(released("0.11.0", tmp_path) / "greenworker", "/versions/old/greenworker")
        container.copy(REPOSITORY / "greenworker", "/versions/new/greenworker")
        output = container.run_with_projects(HERE / "old_service.sh")
    print(output)
    told = labelled(output)

    assert told["previous release"] == "0"
    assert told["installed again"] == "69 said"
    assert told["its waiting task"] == "0 said"
    assert told["with that advice"] == "0 5"
