"""Runs what an installation needs: systemctl, journalctl, and greenworker's own commands as the service's user."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from greenworker.base.records import record
from greenworker.base.units import format_duration
from greenworker.cli.installer.plan import ServicePlan
from greenworker.cli.installer.texts import program
from greenworker.errors import GreenworkerError, UsageError
from greenworker.service.systemd import CRASHING, WAITING_FOR_BROKER

SYSTEMCTL_TIMEOUT = 60.0  # seconds, like the next two
POLL_INTERVAL = 0.2
BROKER_TIMEOUT = 5.0  # after systemd has stopped waiting for the broker
JOURNAL_LINES = 30
SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # systemd's PATH


@record
class UnitState:
    """What systemd says about a unit. Each start has a new ``invocation``."""

    active: str
    substate: str
    status: str
    invocation: str

    @property
    def is_stopped(self) -> bool:
        return self.active in ("inactive", "failed")

    @property
    def has_exited(self) -> bool:
        return self.is_stopped or self.substate.startswith("auto-restart") or self.status.startswith(CRASHING)

    @property
    def is_consuming(self) -> bool:
        return self.active == "active" and self.status[:1].isdigit()  # as in "0 running"

    @property
    def is_reloading(self) -> bool:
        return self.active == "reloading"

    @property
    def lacks_broker(self) -> bool:
        return self.active == "active" and self.status.startswith(WAITING_FOR_BROKER)


def require_systemd(advice: str = "--dry-run works without it") -> None:
    """Raise UsageError unless the machine runs systemd."""
    if not Path("/run/systemd/system").is_dir():  # see sd_booted(3)
        raise UsageError(f"expected a machine that runs systemd, and this one does not. {advice}")


def require_root() -> None:
    """Raise UsageError unless this process can manage the system's services."""
    if os.geteuid() != 0:
        raise UsageError(f"expected root's rights. Run it as: sudo {' '.join(program())} service ...")


def systemctl(*arguments: str, timeout: float = SYSTEMCTL_TIMEOUT) -> str:
    """Return the output of systemctl, or raise GreenworkerError."""
    return output_of(["systemctl", *arguments], f"systemctl {' '.join(arguments)}", timeout)


def output_of(command: Sequence[str], purpose: str, timeout: float = SYSTEMCTL_TIMEOUT, **options: Any) -> str:
    """Return the output of a command, or raise GreenworkerError."""
    done = _run(command, timeout, **options)
    if done.returncode:
        raise GreenworkerError(f"{purpose} failed: {done.stderr.strip() or f'exit code {done.returncode}'}")
    return done.stdout


def unit_state(unit: str) -> UnitState:
    names = ("ActiveState", "SubState", "StatusText", "InvocationID")
    lines = systemctl("show", f"--property={','.join(names)}", unit).splitlines()
    values = dict(line.partition("=")[::2] for line in lines)
    return UnitState(*(values.get(name, "") for name in names))


def restart(unit: str, timeout: float) -> UnitState | None:
    """Start or restart a unit, and return its state once that has succeeded or failed, or after ``timeout`` seconds.

    Return None if the old worker is still finishing its tasks by then.
    """
    old = unit_state(unit).invocation
    systemctl("restart", "--no-block", unit)
    deadline = time.monotonic() + timeout
    while True:
        state = unit_state(unit)
        is_new = state.invocation not in (old, "")
        if is_new and state.lacks_broker:
            deadline = min(deadline, time.monotonic() + BROKER_TIMEOUT)
        if time.monotonic() >= deadline or (is_new and (state.is_consuming or state.has_exited)):
            return state if is_new else None
        time.sleep(POLL_INTERVAL)


def stop(unit: str, timeout: float) -> bool:
    """Stop a unit, and return whether it has stopped within ``timeout`` seconds."""
    systemctl("stop", "--no-block", unit)
    deadline = time.monotonic() + timeout
    while not unit_state(unit).is_stopped:
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_INTERVAL)
    return True


def journal(invocation: str) -> str:
    """Return the last lines that one start of a unit has logged, with those that systemd has logged about it."""
    _run(["journalctl", "--sync"], SYSTEMCTL_TIMEOUT)
    matches = [f"_SYSTEMD_INVOCATION_ID={invocation}", "+", f"INVOCATION_ID={invocation}"]
    command = ["journalctl", "--no-pager", "--output=cat", f"--lines={JOURNAL_LINES}", *matches]
    return _run(command, SYSTEMCTL_TIMEOUT).stdout.rstrip()


def run_as_service(
    plan: ServicePlan, command: Sequence[str], variables: Mapping[str, str], timeout: float
) -> subprocess.CompletedProcess[str]:
    """Run a command as the service would, and without root's rights, unless it has them too."""
    account = plan.account
    environ = {name: os.environ[name] for name in ("LANG", "LD_LIBRARY_PATH") if name in os.environ}
    environ |= {"PATH": SERVICE_PATH, "HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name}
    user: dict[str, Any] = {}
    if os.geteuid() == 0:
        groups = os.getgrouplist(account.pw_name, account.pw_gid)
        user = {"user": account.pw_uid, "group": plan.gid, "extra_groups": groups}
    try:
        return _run(command, timeout, env={**environ, **variables}, cwd="/", **user)
    except GreenworkerError as exc:
        if isinstance(exc.__cause__, PermissionError):
            raise GreenworkerError(
                f"{exc}. The user {account.pw_name} must be able to read this virtual environment and its Python"
            ) from None
        raise


def _run(command: Sequence[str], timeout: float, **options: Any) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout,
            check=False,
            start_new_session=True,  # keeps the project away from root's terminal
            **options,
        )
    except subprocess.TimeoutExpired:
        raise GreenworkerError(f"{' '.join(command)} did not finish within {format_duration(timeout)}") from None
    except OSError as exc:
        raise GreenworkerError(f"cannot run {command[0]}: {exc.strerror}") from exc
