"""``greenworker service`` under a real systemd, with a Django project in /home, all in one boot."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.celery_compat.units import MULTI_VARIABLES, multi_unit
from tests.systemd.container import PREFIX, REPOSITORY, Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(960)]
HERE = Path(__file__).parent
GUIDE = REPOSITORY / "docs" / "how-to" / "systemd.md"
BOOT_TIMEOUT = 900.0  # about two minutes on an idle machine
PROJECT = '/home/alice/my "$hop" at 100%'
ODD = """it's "$HOME" at 100% #1 \\n"""
SECRETS = r"""
SHOP_BROKER=redis://127.0.0.1:7391/1
export KEY='first key'
ODD="it's \"$HOME\" at 100% #1 \\n"
"""
TWO_NODES = """
CELERYD_NODES="w1 w2"
CELERYD_OPTS="-c:w1 1 -Q:w1 w1,celery -Q:w2 exports"
CELERY_APP=probes
SHOP_BROKER=redis://127.0.0.1:7391/2
"""
PROGRAMS = {"node": "node", "chromium": "chromium-headless-shell"}  # by probe


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if missing():
        yield ""
        return
    with Container(tmp_path_factory.mktemp("systemd")) as container:
        container.create_environment(f"{PROJECT}/.venv")
        container.create_environment(PREFIX)
        container.write(f"{PROJECT}/probes.py", (HERE / "probes.py").read_text())
        container.write("/opt/shop/shop.py", (HERE / "shop.py").read_text())
        container.write("/secrets.env", SECRETS)
        table = GUIDE.read_text().partition("| The error |")[2].partition("\n\n")[0]
        container.write("/allowed.conf", "\n".join(["[Service]", *re.findall(r"`([A-Z]\w+=[^`]+)`", table), ""]))
        unit = multi_unit("bob", "/srv/old", "/etc/conf.d/celery")
        container.write("/etc/systemd/system/celery.service", unit)
        container.write("/etc/conf.d/celery", MULTI_VARIABLES + TWO_NODES, 0o600)
        yield container.boot((HERE / "install.sh").read_text(), [], BOOT_TIMEOUT)


@pytest.fixture
def told(request: pytest.FixtureRequest, output: str) -> dict[str, str]:
    skip_or_fail(request, missing())
    print(output)
    return labelled(output)


def failing(text: str) -> set[str]:
    """Return the probes that have failed, although this machine has their programs."""
    absent = {probe for probe, program in PROGRAMS.items() if not shutil.which(program, path="/usr/local/bin:/usr/bin")}
    return set(json.loads(text).split()) - absent


def test_one_command_ends_with_a_running_and_enabled_service(told: dict[str, str]) -> None:
    assert told["install"] == "0"
    assert told["its last lines"] == "3"
    assert told["service"] == "enabled active alice"
    assert told["verify"] == ""
    assert told["status"] == "0 lines of JSON"


def test_a_failed_import_names_its_cause_and_starts_nothing(told: dict[str, str]) -> None:
    assert told["failed import"] == "70"
    assert told["its cause"] == "1"
    assert told["after it"] == "shop.env 0"


def test_a_failed_start_is_reported_and_not_enabled(told: dict[str, str]) -> None:
    assert told["failed start"] == "70 disabled"


def test_root_never_imports_the_project_or_leaves_a_file(told: dict[str, str]) -> None:
    assert told["importers"] == "alice"
    assert told["files of root"] == ""
    assert told["as root"] == "64 1"


def test_secrets_are_private(told: dict[str, str]) -> None:
    assert told["settings are readable"] == "yes no"
    assert told["secrets are readable"] == "yes no"
    assert told["its secrets are readable"] == "yes no"
    assert told["secrets on command lines"] == "0"


def test_a_value_with_special_characters_arrives_unchanged(told: dict[str, str]) -> None:
    assert json.loads(told["odd value"]) == ODD


def test_ordinary_tasks_work(told: dict[str, str]) -> None:
    assert failing(told["failing probes"]) == {"setgid_program", "system_file", "device", "sandbox", "address_family"}
    assert told["media"] == "alice 755 www-data 644"


def test_the_lines_in_the_guide_allow_what_is_forbidden(told: dict[str, str]) -> None:
    assert failing(told["with the guide's lines"]) == {"setgid_program"}


def test_the_shipped_drop_ins_allow_and_forbid_what_they_say(told: dict[str, str]) -> None:
    assert failing(told["with setuid.conf"]) == {"system_file"}
    assert failing(told["with strict.conf"]) >= {"media", "executable_memory", "interfaces", "shared_directory"}


def test_a_reboot_stops_the_worker_before_its_database(told: dict[str, str]) -> None:
    assert {"postgresql.service", "mariadb.service", "redis-server.service"} <= set(told["ordered after"].split())


def test_a_reload_reads_the_environment_file_and_does_not_wait_for_a_running_task(told: dict[str, str]) -> None:
    assert told["after a reload"] == '0 "shop new" "second key" null'
    assert told["reload with a broken file"] == "1 active named"


def test_commands_find_the_service_by_name_from_any_directory(told: dict[str, str]) -> None:
    assert told["doctor"] == "0 1"
    assert told["reload by name"] == "0"


def test_a_second_run_keeps_what_works_and_what_was_edited(told: dict[str, str]) -> None:
    assert told["broken second run"] == "78 1"
    assert told["second run"] == "0 kept"


def test_a_second_run_adds_its_flags_and_reloads(told: dict[str, str]) -> None:
    assert told["more flags"] == "0 2"
    assert told["its reload"] == "same process 1"


def test_another_project_cannot_take_the_name(told: dict[str, str]) -> None:
    assert told["another project"] == "64 1"


def test_the_user_can_be_changed(told: dict[str, str]) -> None:
    assert told["commands meanwhile"] == "64 1"
    assert told["a new user"] == "0 carol"
    assert told["their secrets are readable"] == "no yes"


def test_uninstall_keeps_the_settings_and_the_state(told: dict[str, str]) -> None:
    assert told["uninstall"] == "0 disabled inactive"
    assert told["kept"] == "/etc/greenworker/shop.ini /var/lib/greenworker/shop"


def test_a_broker_that_is_down_does_not_hold_up_the_boot(told: dict[str, str]) -> None:
    assert told["without a broker"] == "69 enabled"
    assert told["meanwhile"] == "active, waiting for the broker, 0 jobs"
    assert told["once it is back"] == '"shop new"'
    assert told["an outage"] == "shown"


def test_celerys_documented_unit_becomes_a_service(told: dict[str, str]) -> None:
    assert told["from a unit"] == "0"
    assert told["its nodes"] == '"old-w1 new" "old-w2 new"'
    assert told["the old unit"] == "disabled"


def test_members_of_file_group_can_send_to_the_embedded_broker(told: dict[str, str]) -> None:
    assert told["embedded"] == "0 1"
    assert told["sent by a member"] == "4"
