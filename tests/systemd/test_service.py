"""The unit under a real systemd: what an operator does to services, and what happens to them; all in one boot."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.manual import blocks
from tests.systemd.container import REPOSITORY, Container, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(200)]
HERE = Path(__file__).parent
UNIT = REPOSITORY / "systemd" / "greenworker@.service"
EXPOSURE = 1.2  # what the hardening reaches; `systemd-analyze security` gives 9.2 to a usual Celery unit
BOOT_TIMEOUT = 170.0  # 45 where nobody else works

INI = """
[worker]
app = shop:app
state_directory = /var/lib/greenworker/%s
shutdown_timeout = 1s

[broker]
file_group = greenworker
"""

# The library path is for a Python that is not Debian's and looks for its shared library where it was built.
DROP_IN = """
[Service]
WorkingDirectory=/opt/shop
SyslogIdentifier=tasks-%i
ReadWritePaths=/var/lib/greenworker
Environment=LD_LIBRARY_PATH=/opt/python/lib
"""

# A second instance on the first one's broker.
MAIL = """
[worker]
app = shop:app
state_directory = /var/lib/greenworker/mail
shutdown_timeout = 1s

[broker]
url = sqlite:////var/lib/greenworker/shop/broker.db
"""

# Two processes, on a broker that is not there yet.
PAIR = """
[worker]
app = shop:app
processes = 2
concurrency = 4
state_directory = /var/lib/greenworker/pair
shutdown_timeout = 20s

[broker]
url = redis://127.0.0.1:7391/0

[guardian]
hang_after = 2s
"""

# What the manual has done before its commands: an environment and its packages, which need a network.
BY_HAND = """
cd /opt/source
sudo() { "$@"; }
python3() { :; }
/opt/greenworker/bin/pip() {
    mkdir -p /opt/greenworker/lib/systemd/system /opt/greenworker/lib/sysusers.d
    cp systemd/*.service /opt/greenworker/lib/systemd/system
    cp systemd/*.sysusers.conf /opt/greenworker/lib/sysusers.d
}
"""


@pytest.fixture(scope="module")
def output(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """What the script printed; boots once for all tests of this file."""
    if missing():
        yield ""
        return
    with Container(tmp_path_factory.mktemp("systemd")) as container:
        container.install_greenworker()
        container.write("/opt/shop/shop.py", (HERE / "shop.py").read_text())
        [commands] = [each.text for each in blocks(REPOSITORY / "docs" / "deployment.md") if "systemctl" in each.text]
        for name in ("systemd", "examples"):  # the repository may be in /tmp, which the container has for itself
            container.copy(REPOSITORY / name, f"/opt/source/{name}")
        container.write("/manual.sh", BY_HAND + commands)
        container.write("/etc/systemd/system/greenworker@.service.d/shop.conf", DROP_IN)
        container.write("/etc/greenworker/shop.ini", INI % "shop")
        container.write("/etc/greenworker/mail.ini", MAIL)
        container.write("/etc/greenworker/pair.ini", PAIR)
        container.write("/etc/greenworker/full.ini", INI % "full")
        container.write("/etc/greenworker/broken.ini", "[worker]\nconcurency = 10\n")
        units = [f"greenworker@{name}.service" for name in ("shop", "broken", "pair", "full")]
        yield container.boot((HERE / "operate.sh").read_text(), units, BOOT_TIMEOUT)


@pytest.fixture
def told(request: pytest.FixtureRequest, output: str) -> dict[str, str]:
    """The script's output as label: what came of it. Printed whole, so that a failed test shows it."""
    skip_or_fail(request, missing())
    print(output)
    lines = output.partition("--- journal")[0].splitlines()
    return {label: value for label, _, value in (line.partition(": ") for line in lines)}


def test_verify_has_nothing_to_say(told: dict[str, str]) -> None:
    assert told["verify"] == ""


def test_it_gets_ready_as_its_own_user_with_a_folder_for_its_group(told: dict[str, str]) -> None:
    assert told["ready"] == "yes"
    assert told["user"].startswith("greenwo")  # ps cuts it
    assert told["folder"] == "greenworker:greenworker 2770"


def test_it_runs_a_task_that_another_user_enqueued(told: dict[str, str]) -> None:
    assert told["result"] == "4"


def test_the_watchdog_does_not_take_a_task_that_blocks_the_others_for_a_hang(told: dict[str, str]) -> None:
    assert told["watchdog of a blocked loop"] == "quiet"


def test_it_is_restarted_after_a_crash(told: dict[str, str]) -> None:
    assert told["restarted"] == "1"
    assert told["result after it"] == "7"


def test_an_idle_stop_is_a_success(told: dict[str, str]) -> None:
    assert told["idle stop"] == "success 0 inactive"


def test_a_stop_that_puts_tasks_back_is_a_success_too(told: dict[str, str]) -> None:
    assert told["busy stop"] == "success 75 inactive"


def test_a_reload_keeps_the_process_and_brings_new_code(told: dict[str, str]) -> None:
    assert "reload with wrong settings" not in told
    assert told["reload"] == "same process, active"
    assert told["result of new code"] == '"4!"'


def test_two_instances_on_one_broker_are_called_by_their_names(told: dict[str, str]) -> None:
    host = socket.gethostname()
    assert told["two instances"] == f"mail@{host} shop@{host}"


def test_a_wrong_configuration_is_told_and_not_tried_again(told: dict[str, str]) -> None:
    assert told["broken"] == "78 0 restarts"
    assert told["complaint"] != "0"


def test_a_full_disk_ends_nobody(told: dict[str, str]) -> None:
    assert "no space left for /var/lib/greenworker/full/broker.db" in told["full disk"]
    assert told["room again"] == "2"
    assert told["the full one"] == "active 0 restarts"


def test_it_waits_for_its_broker(told: dict[str, str]) -> None:
    assert told["without a broker"] == "activating, waiting for the broker"
    assert told["processes"] == "2"


def test_a_process_that_is_blocked_is_replaced_and_the_journal_names_its_task(told: dict[str, str]) -> None:
    assert told["blocked"] == "1"
    assert told["after the block"] == "active 0 restarts"


def test_several_processes_return_after_a_kill(told: dict[str, str]) -> None:
    assert told["after kill -9"] == "active 1 restarts"


def test_a_stop_waits_for_running_tasks_and_says_so(told: dict[str, str]) -> None:
    assert told["while it stops"] == "deactivating"
    assert told["drained stop"] == "success 0 1"


def test_it_is_installed_as_the_manual_says(told: dict[str, str]) -> None:
    assert told["by the manual"] == "active 5"


def test_the_journal_has_the_identifier_of_the_unit(told: dict[str, str]) -> None:
    assert told["identifiers"] == '"SYSLOG_IDENTIFIER":"tasks-shop"'


def test_the_hardening_denies_nothing_that_is_needed(told: dict[str, str]) -> None:
    assert told["denied"] == "0"


def test_its_exposure_stays_low(request: pytest.FixtureRequest) -> None:
    skip_or_fail(request, missing())
    done = subprocess.run(
        ["systemd-analyze", "security", "--no-pager", "--offline=true", str(UNIT)],
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    overall = next(line for line in done.stdout.splitlines() if "Overall exposure level" in line)
    assert float(overall.split(": ")[1].split()[0]) <= EXPOSURE, done.stdout


CELERYS = """
[Service]
Type=forking
PIDFile=/run/celery.pid
ExecStart=/nowhere/celery multi start one -A proj
ExecStop=/nowhere/celery multi stopwait one
ExecReload=/nowhere/celery multi restart one -A proj
Restart=always
"""


def test_the_manuals_lines_for_a_unit_of_celery_leave_nothing_of_its_commands(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """systemd tells of each line that it does not know, and of each program that is not there."""
    skip_or_fail(request, missing())
    page = blocks(REPOSITORY / "docs" / "from-celery.md")
    [lines] = [each.text for each in page if each.text.startswith("[Service]")]
    unit, drop_in = tmp_path / "celery.service", tmp_path / "celery.service.d" / "override.conf"
    drop_in.parent.mkdir()
    unit.write_text(CELERYS)

    def told() -> str:
        command = ["systemd-analyze", "verify", "--man=no", str(unit)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
        return "".join(line for line in done.stderr.splitlines() if line.startswith(("celery", str(tmp_path))))

    assert "/nowhere/celery" in told()
    drop_in.write_text(lines.replace("/srv/proj/.venv/bin/greenworker", "/bin/true"))
    assert told() == ""


def test_stopping_has_more_time_than_a_warm_shutdown_takes() -> None:
    lines = dict(line.split("=", 1) for line in UNIT.read_text().splitlines() if line[:1].isalpha())
    defaults = Path(REPOSITORY / "conf" / "greenworker.ini").read_text()
    assert "#shutdown_timeout = 1m\n" in defaults
    assert int(lines["TimeoutStopSec"]) >= 60 + 15  # close, put back and the last acks come after the 60 s
