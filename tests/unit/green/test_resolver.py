"""A slow or hanging name server delays only the lookups that depend on it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.greenproc import ROOT, patched_source
from tests.support.programs import load_program

UNSHARE = ("unshare", "--map-root-user", "--net", "--mount")
FILES = {"resolv.conf": "nameserver 127.0.0.1\noptions timeout:30\n", "nsswitch.conf": "hosts: dns\n"}


@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def test_lookups_run_concurrently_and_hanging_host_blocks_no_other(pool: str, tmp_path: Path) -> None:
    if subprocess.run([*UNSHARE, "true"], timeout=30, check=False).returncode:
        pytest.skip("this user cannot create namespaces")
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    mounts = "".join(f"mount --bind {tmp_path / name} /etc/{name} && " for name in FILES)
    program = sys.executable, "-c", patched_source(pool, load_program("green_patching/resolver"))
    subprocess.run([*UNSHARE, "sh", "-c", f'{mounts}exec "$@"', "sh", *program], cwd=ROOT, timeout=60, check=True)
