"""``scripts/brokers`` on a pretended host. It finds neither the real apt-get nor the real systemctl."""

import shutil
import subprocess

from tests.support.worker import REPOSITORY

STUBS = {
    "id": "echo 0",
    "apt-get": '[ "$1" = update ] || echo "prometheus.service enabled enabled" >>units',
    "systemctl": 'if [ "$1" = list-unit-files ]; then cat units; else echo "$@" >>changes; fi',
}


def test_only_services_that_it_has_installed_are_disabled(tmp_path):
    for name, code in STUBS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    for name in ("awk", "bash", "cat", "chmod", "grep", "rm"):
        (tmp_path / name).symlink_to(shutil.which(name))
    (tmp_path / "units").write_text("postgresql.service enabled enabled\nredis-server.service enabled enabled\n")
    script = (REPOSITORY / "scripts" / "brokers").read_text()
    script = script.replace("/usr/sbin", str(tmp_path)).replace("/run/systemd/system", str(tmp_path))
    command = ["bash", "-c", script, "brokers", "prometheus"]
    subprocess.run(command, cwd=tmp_path, env={"PATH": str(tmp_path)}, check=True, timeout=60)
    assert (tmp_path / "changes").read_text() == "disable --quiet prometheus.service\n"
