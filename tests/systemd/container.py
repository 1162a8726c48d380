"""Boots a real systemd as PID 1, in a container made of an overlay over this machine's own files.

The machine is unaffected: the container writes to its own folder and has its own network. None of the machine's
services start, because it boots into a target that only wants one script.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

REPOSITORY = Path(__file__).resolve().parents[2]
PREFIX = "/opt/greenworker"  # where the unit expects the virtual environment
PYTHON = "/opt/python"  # this Python, where it is not Debian's: /root and /home are hidden from the service
DEPENDENCIES = "/opt/greenworker-dependencies"

TARGET = """\
[Unit]
Requires=sysinit.target dbus.socket
After=sysinit.target dbus.socket
Wants=script.service
AllowIsolate=yes
"""
SCRIPT = """\
[Unit]
After=sysinit.target dbus.socket {units}
[Service]
Type=oneshot
ExecStart=/bin/bash /script
ExecStopPost=/bin/sh -c 'printenv SERVICE_RESULT >/script.result'
ExecStopPost=/bin/systemctl exit 0
StandardOutput=file:/script.output
StandardError=file:/script.output
TimeoutStartSec={timeout}
"""


def missing() -> str | None:
    """Return why systemd cannot be booted here, or None."""
    if os.geteuid() != 0:
        return "booting a systemd needs root"
    if shutil.which("systemd-nspawn") is None:
        return "no systemd-nspawn here (apt-get install systemd systemd-container)"
    return None


@contextmanager
def own_cgroup() -> Iterator[list[str]]:
    """Yield the words that run a command in a new control group.

    Containers that start in the same group share their units' groups, and so stop each other's services.
    """
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    root = next(point for _, point, kind, *_ in mounts if kind == "cgroup2")
    ours = Path("/proc/self/cgroup").read_text().partition("0::/")[2].partition("\n")[0]
    group = tempfile.mkdtemp(prefix="greenworker-tests-", dir=Path(root, ours))
    try:
        yield ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', group]
    finally:
        # On a host with both versions of control groups, nspawn repeats the group in the older one.
        for hierarchy in root, "/sys/fs/cgroup/systemd":
            for folder, _, _ in os.walk(Path(hierarchy, ours, Path(group).name), topdown=False):
                Path(folder).rmdir()


class Container:
    """An overlay over ``/``: write files into it, boot it once with a script, and read the files afterwards."""

    def __init__(self, folder: Path) -> None:
        self.files, self._work, self._root = folder / "files", folder / "work", folder / "root"
        for path in (self.files, self._work, self._root):
            path.mkdir(parents=True)

    def __enter__(self) -> Self:
        options = f"lowerdir=/,upperdir={self.files},workdir={self._work}"
        subprocess.run(["mount", "-t", "overlay", "overlay", "-o", options, self._root], check=True, timeout=10)
        return self

    def __exit__(self, *exc_info: object) -> None:
        subprocess.run(["umount", "--recursive", self._root], check=True, timeout=10)

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Put a file into the container; ``path`` is absolute there."""
        target = self._root / path.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)
        target.chmod(mode)

    def copy(self, folder: Path, path: str) -> None:
        """Copy a folder into the container."""
        shutil.copytree(folder, self._root / path.lstrip("/"))

    def read(self, path: str) -> str:
        """Return the text of a file in the container, or "" if it does not exist."""
        target = self._root / path.lstrip("/")
        return target.read_text(errors="replace") if target.exists() else ""

    def create_environment(self, prefix: str) -> None:
        """Make a virtual environment with this tree's package, as pip would; dependencies are those of this Python."""
        version = f"python{sys.version_info.major}.{sys.version_info.minor}"
        interpreter = f"/usr/bin/{version}" if sys.base_prefix == "/usr" else f"{PYTHON}/bin/{version}"
        packages = f"{prefix}/lib/{version}/site-packages"
        self.write(f"{prefix}/pyvenv.cfg", f"home = {Path(interpreter).parent}\ninclude-system-site-packages = false\n")
        # As pip does for a path with spaces: the second line is a command for the shell, and a string for Python.
        start = f"#!/bin/sh\n'''exec' {shlex.quote(f'{prefix}/bin/python')} \"$0\" \"$@\"\n' '''"
        if " " not in prefix:
            start = f"#!{prefix}/bin/python"
        program = f"{start}\nimport sys\nfrom greenworker.__main__ import main\nsys.exit(main())\n"
        self.write(f"{prefix}/bin/greenworker", program, 0o755)
        (self._root / f"{prefix}/bin/python".lstrip("/")).symlink_to(interpreter)
        self.copy(REPOSITORY / "greenworker", f"{packages}/greenworker")
        self.copy(REPOSITORY / "systemd", f"{prefix}/lib/systemd/system")
        self.write(f"{packages}/dependencies.pth", f"{DEPENDENCIES}\n")

    def install_greenworker(self) -> None:
        """Put the package and the unit where an operator would who installs them by hand."""
        self.create_environment(PREFIX)
        units = REPOSITORY / "systemd"
        self.write("/etc/systemd/system/greenworker@.service", (units / "greenworker@.service").read_text())
        self.write("/usr/lib/sysusers.d/greenworker.conf", (units / "greenworker.sysusers.conf").read_text())

    def run_with_projects(self, script: Path) -> str:
        """Boot with the package, ``helpers.sh`` and the sample projects, and return what ``script`` has printed."""
        self.create_environment(PREFIX)
        self.copy(script.parent / "projects", "/projects")
        self.write("/helpers.sh", (script.parent / "helpers.sh").read_text())
        return self.boot(script.read_text(), [], 900.0)

    def boot(self, script: str, units: Sequence[str], timeout: float) -> str:
        """Boot, run ``script`` (bash, as root), shut down; returns what it printed.

        systemd forgets how a unit ended as soon as nothing refers to it, so the script's own unit refers to ``units``.
        Raises AssertionError if the container does not come up, or is not down ``timeout`` seconds later.
        """
        self.write("/script", script)
        self.write("/etc/systemd/system/script.service", SCRIPT.format(timeout=int(timeout), units=" ".join(units)))
        self.write("/etc/systemd/system/script.target", TARGET)
        command = [
            "systemd-nspawn",
            "--quiet",
            "--register=no",
            "--keep-unit",
            "--link-journal=no",
            "--private-network",
        ]
        command += ["--directory", str(self._root), "--boot"]
        command += [f"--bind-ro={sysconfig.get_path('purelib')}:{DEPENDENCIES}"]
        if sys.base_prefix != "/usr":
            command += [f"--bind-ro={sys.base_prefix}:{PYTHON}"]
        command += ["systemd.unit=script.target"]
        # Host and container agree on the one cgroup hierarchy that this systemd needs, whatever the host mounts.
        environ = {**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        console = self.files.parent / "console"
        with (
            own_cgroup() as in_cgroup,
            console.open("wb") as output,
            subprocess.Popen(
                in_cgroup + command,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            ) as process,
        ):
            try:
                code = process.wait(timeout + 20)
            except subprocess.TimeoutExpired:
                process.terminate()  # nspawn's SIGTERM powers the container off
                code = process.wait(20)
        printed = self.read("/script.output")
        if code != 0 or "Exiting container" not in console.read_text(errors="replace"):
            raise AssertionError(f"exit code {code}\n{printed}\n{console.read_text(errors='replace')[-4_000:]}")
        if self.read("/script.result").strip() == "timeout":
            raise AssertionError(f"the script was stopped after {timeout:g} s: split it, or find what hangs\n{printed}")
        return printed


def labelled(output: str) -> dict[str, str]:
    """Return the ``label: outcome`` lines that a script has printed before its journal."""
    lines = output.partition("--- journal")[0].splitlines()
    return {label: value for label, _, value in (line.partition(": ") for line in lines)}
