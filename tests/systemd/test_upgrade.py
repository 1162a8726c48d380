"""A service of the previous release is upgraded and rolled back under traffic, on the embedded broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.conftest import skip_or_fail
from tests.support.repository.released import RELEASES, released
from tests.systemd.container import REPOSITORY, Container, labelled, missing

pytestmark = [pytest.mark.systemd, pytest.mark.full, pytest.mark.timeout(660)]
HERE = Path(__file__).parent
BOOT_TIMEOUT = 600.0  # about a minute on an idle machine

INI = """
[worker]
app = traffic:app
state_directory = /var/lib/greenworker/shop
processes = 1

[broker]
file_group = greenworker

[task traffic.child]
isolation = process
"""

# The library path is for a Python that is not Debian's and looks for its shared library where it was built.
DROP_IN = """
[Service]
WorkingDirectory=/opt/shop
Environment=LD_LIBRARY_PATH=/opt/python/lib
"""


def test_each_task_runs_once_across_an_upgrade_and_a_rollback(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    skip_or_fail(request, missing())
    old = released(RELEASES[-1], tmp_path, "systemd")
    with Container(tmp_path / "container") as container:
        container.install_greenworker()
        for label, source in ("old", old), ("new", REPOSITORY):
            for name in "greenworker", "systemd":
                container.copy(source / name, f"/versions/{label}/{name}")
            container.write(f"/versions/{label}/greenworker/label", label)
        container.write("/opt/shop/traffic.py", (HERE / "traffic.py").read_text())
        container.write("/etc/greenworker/shop.ini", INI)
        container.write("/etc/systemd/system/greenworker@.service.d/shop.conf", DROP_IN)
        output = container.boot((HERE / "upgrade.sh").read_text(), [], BOOT_TIMEOUT)

    print(output)
    told = labelled(output)
    assert "never" not in told
    assert told["upgrade"] == told["rollback"] == "0 0 0"
    assert told["the new unit"] == told["the sender"] == "0"
    assert told["restarts by systemd"] == told["tracebacks"] == told["taken for dead"] == "0"
    assert list(map(int, told["runs"].split())) == list(range(int(told["sent"])))
