"""The unit under a real systemd: operator commands and failures, all in one boot."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.service.systemd import STOP_TIMEOUT_EXTENSION
from tests.conftest import skip_or_fail
from tests.support.repository.manual import blocks
from tests.systemd.container import REPOSITORY, Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(280)]
HERE = Path(__file__).parent
UNIT = REPOSITORY / "systemd" / "greenworker@.service"
GUIDE = REPOSITORY / "docs" / "how-to" / "systemd.md"
BOOT_TIMEOUT = 250.0  # about a minute on an idle machine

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

# Two processes, on a broker that is not running yet.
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

# The pair's last task takes longer, so the worker has to ask systemd for more time.
SHORT_STOP = "[Service]\nTimeoutStopSec=5\n"

# The project of conf/named-workers.ini, which is used as it is shipped.
PROJ = """
import os
from celery import Celery

app = Celery("proj", broker="redis://127.0.0.1:7391/1", backend="redis://127.0.0.1:7391/1")
app.conf.beat_schedule = {"tick": {"task": "proj.describe", "schedule": 1}}


@app.task(bind=True)
def describe(self):
    return f"{self.request.hostname.partition('@')[0]} old nice={os.getpriority(os.PRIO_PROCESS, 0)}"
"""

# Stubs for the manual's steps that need a network: creating the environment and installing packages.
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
    """The script's output. The container boots once for all tests in this file."""
    if missing():
        yield ""
        return
    with Container(tmp_path_factory.mktemp("systemd")) as container:
        container.install_greenworker()
        container.write("/opt/shop/shop.py", (HERE / "shop.py").read_text())
        [commands] = [each.text for each in blocks(GUIDE) if "systemd-sysusers" in each.text]
        for name in ("systemd", "examples"):  # the repository may be in /tmp, which the container has for itself
            container.copy(REPOSITORY / name, f"/opt/source/{name}")
        container.write("/manual.sh", BY_HAND + commands)
        container.write("/etc/systemd/system/greenworker@.service.d/shop.conf", DROP_IN)
        container.write("/etc/greenworker/shop.ini", INI % "shop")
        container.write("/etc/greenworker/mail.ini", MAIL)
        container.write("/etc/greenworker/pair.ini", PAIR)
        container.write("/etc/systemd/system/greenworker@pair.service.d/stop.conf", SHORT_STOP)
        container.write("/etc/greenworker/full.ini", INI % "full")
        container.write("/etc/greenworker/broken.ini", "[worker]\nconcurency = 10\n")
        container.write("/etc/greenworker/proj.ini", (REPOSITORY / "conf" / "named-workers.ini").read_text())
        container.write("/etc/greenworker/proj.ini.d/log.ini", "[log]\nlevel = info\n")  # to see the runs of beat
        container.write("/opt/shop/proj.py", PROJ)
        units = [f"greenworker@{name}.service" for name in ("shop", "broken", "pair", "full", "proj")]
        yield container.boot((HERE / "operate.sh").read_text(), units, BOOT_TIMEOUT)


@pytest.fixture
def told(request: pytest.FixtureRequest, output: str) -> dict[str, str]:
    """The script's output as a mapping of label to value. It is also printed, so that a failed test shows it."""
    skip_or_fail(request, missing())
    print(output)
    return labelled(output)


def test_systemd_analyze_verify_reports_nothing(told: dict[str, str]) -> None:
    assert told["verify"] == ""


def test_service_starts_as_its_own_user_with_a_group_state_directory(told: dict[str, str]) -> None:
    assert told["ready"] == "yes"
    assert told["user"].startswith("greenwo")  # ps truncates it
    assert told["folder"] == "greenworker:greenworker 2770"


def test_service_runs_a_task_that_another_user_enqueued(told: dict[str, str]) -> None:
    assert told["result"] == "4"


def test_watchdog_does_not_mistake_a_blocking_task_for_a_hang(told: dict[str, str]) -> None:
    assert told["watchdog of a blocked loop"] == "quiet"


def test_service_is_restarted_after_a_crash(told: dict[str, str]) -> None:
    assert told["restarted"] == "1"
    assert told["result after it"] == "7"


def test_an_idle_stop_is_a_success(told: dict[str, str]) -> None:
    assert told["idle stop"] == "success 0 inactive"


def test_a_stop_that_requeues_tasks_is_a_success(told: dict[str, str]) -> None:
    assert told["busy stop"] == "success 75 inactive"


def test_reload_keeps_the_pid_and_loads_new_code(told: dict[str, str]) -> None:
    assert "reload with wrong settings" not in told
    assert told["reload"] == "same process, active"
    assert told["result of new code"] == '"4!"'


def test_reload_waits_for_the_release_and_fails_with_it(told: dict[str, str]) -> None:
    assert told["reload of a release that exits"] == "1"
    assert told["reload of a release that fails in one"] == "1 active"
    assert told["reload of a healthy release"] == "0 generation 3"


def test_two_instances_on_one_broker_use_their_instance_names(told: dict[str, str]) -> None:
    host = socket.gethostname()
    assert told["two instances"] == f"mail@{host} shop@{host}"


def test_invalid_configuration_is_reported_without_a_restart(told: dict[str, str]) -> None:
    assert told["broken"] == "78 0 restarts"
    assert told["complaint"] != "0"


def test_full_disk_does_not_stop_the_service(told: dict[str, str]) -> None:
    assert "no space left for /var/lib/greenworker/full/broker.db" in told["full disk"]
    assert told["room again"] == "2"
    assert told["the full one"] == "active 0 restarts"


def test_service_waits_for_its_broker(told: dict[str, str]) -> None:
    assert told["without a broker"] == "active, waiting for the broker"
    assert told["processes"] == "2"


def test_a_process_that_is_blocked_is_replaced_and_the_journal_names_its_task(told: dict[str, str]) -> None:
    assert told["blocked"] == "1"
    assert told["after the block"] == "active 0 restarts"


def test_multiple_processes_are_restarted_after_a_kill(told: dict[str, str]) -> None:
    assert told["after kill -9"] == "active 1 restarts"


def test_stop_waits_for_running_tasks_and_reports_it(told: dict[str, str]) -> None:
    assert told["while it stops"] == "deactivating"
    assert told["drained stop"] == "success 0 1"


def test_the_example_of_named_workers_runs_and_reloads(told: dict[str, str]) -> None:
    assert told["named workers"] == "default old nice=0, ledger old nice=0, export old nice=10"
    assert told["their beat"] == "sends"
    assert told["after a release that fails in one"] == told["named workers"]
    assert told["their status"] == "generation 1 (2 failed to start)"
    assert told["after their reload"] == "default new nice=0, ledger new nice=0, export new nice=10"
    assert told["their service"] == "active 0 restarts"
    assert told["their stop"] == "success 0"


def test_manuals_install_steps_work(told: dict[str, str]) -> None:
    assert told["by the manual"] == "active 5"


def test_the_journal_has_the_identifier_of_the_unit(told: dict[str, str]) -> None:
    assert told["identifiers"] == '"SYSLOG_IDENTIFIER":"tasks-shop"'


def test_the_hardening_denies_nothing_that_is_needed(told: dict[str, str]) -> None:
    assert told["denied"] == "0"


@pytest.mark.parametrize(("drop_in", "exposure"), [(None, 1.7), ("strict.conf", 1.3)])
def test_exposure_score_stays_low(
    request: pytest.FixtureRequest, tmp_path: Path, drop_in: str | None, exposure: float
) -> None:
    """``systemd-analyze security`` gives a typical Celery unit 9.2."""
    skip_or_fail(request, missing())
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text() + ((UNIT.parent / "drop-ins" / drop_in).read_text() if drop_in else ""))
    done = subprocess.run(
        ["systemd-analyze", "security", "--no-pager", "--offline=true", str(unit)],
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    overall = next(line for line in done.stdout.splitlines() if "Overall exposure level" in line)
    assert float(overall.split(": ")[1].split()[0]) <= exposure, done.stdout


def test_stop_timeout_lasts_until_the_worker_extends_it() -> None:
    lines = dict(line.split("=", 1) for line in UNIT.read_text().splitlines() if line[:1].isalpha())
    assert int(lines["TimeoutStopSec"]) >= STOP_TIMEOUT_EXTENSION  # a stop has no limit of its own by default
