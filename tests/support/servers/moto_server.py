"""A local imitation of SQS.

moto and its clients share a network namespace with only a loopback device, so nothing can reach Amazon.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.polling import wait_until
from tests.support.worker import environment

UNSHARE = ("unshare", "--map-root-user", "--net")


def sqs_environment(folder: Path, extra: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a command that has boto3, and none of the machine's AWS settings."""
    environ = environment(folder, extra)
    environ["PYTHONPATH"] += os.pathsep + str(install("sqs", ["moto[s3,sqs]>=5", "flask-cors"], 300.0))
    environ |= {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy", "AWS_EC2_METADATA_DISABLED": "true"}
    environ |= {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull, "no_proxy": "*"}
    return environ


@contextlib.contextmanager
def moto_server(folder: Path) -> Iterator[tuple[str, ...]]:
    """Run moto on port 5000 of a new namespace, and yield the launcher that runs a command there."""
    if subprocess.run([*UNSHARE, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("SQS is tested in a network namespace, which unshare and ip cannot make here")
    log = folder / "moto.log"
    environ = sqs_environment(folder, {})
    command = ["sh", "-c", 'ip link set lo up && exec "$0" -m moto.server -H 127.0.0.1 -p 5000', sys.executable]
    with log.open("wb") as output:
        server = subprocess.Popen(
            [*UNSHARE, "setpriv", "--pdeathsig", "KILL", *command], env=environ, stdout=output, stderr=output
        )
    try:
        wait_until(lambda: "Running on" in log.read_text(), 60.0, "moto listens", log.read_text)
        yield "nsenter", f"--target={server.pid}", "--user", "--net", "--preserve-credentials"
    finally:
        server.kill()
        server.wait(10.0)
