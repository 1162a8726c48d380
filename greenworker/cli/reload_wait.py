"""``greenworker reload --wait``: lets ``systemctl reload`` wait for a reload, and fail with it.

systemd's own ``Type=notify-reload`` needs version 253, and has no notification for a reload that has failed.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

from greenworker.base.units import format_duration
from greenworker.errors import GreenworkerError, UsageError
from greenworker.service.handover import process_exists
from greenworker.service.ipc import REPORT_INTERVAL
from greenworker.service.systemd import ReloadState, reload_address

FIRST_REPORT_TIMEOUT = 30.0  # seconds
MESSAGE_BYTES = 64


def reload_and_wait(timeout: float) -> None:
    """Reload the service that runs this command. Raise GreenworkerError unless that succeeds within ``timeout``."""
    main_pid = os.environ.get("MAINPID", "")
    pid = int(main_pid) if main_pid.isdecimal() else 0
    address = reload_address(os.environ, pid)
    if not (address and pid):
        raise UsageError(
            "--wait: expected systemd's variables MAINPID and RUNTIME_DIRECTORY: use it only in ExecReload= of a unit "
            "that has Type=notify and a RuntimeDirectory="
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as reports:
        try:
            Path(address).unlink(missing_ok=True)  # from the last reload
            reports.bind(address)
            os.kill(pid, signal.SIGHUP)
        except OSError as exc:
            raise UsageError(f"--wait: cannot listen on {address} and signal process {pid}: {exc}") from None
        _wait(reports, pid, timeout)


def _wait(reports: socket.socket, pid: int, timeout: float) -> None:
    reports.settimeout(REPORT_INTERVAL)
    sent_at = time.monotonic()
    state = ""
    has_begun = False  # until then, the reports are about the last reload
    while time.monotonic() < sent_at + timeout:
        if state == ReloadState.STOPPING or not process_exists(pid):
            raise GreenworkerError("the worker stopped during the reload; its log has the reason")
        try:
            state = reports.recv(MESSAGE_BYTES).decode()
        except TimeoutError:  # a single process is silent while it starts again
            if not state and time.monotonic() > sent_at + FIRST_REPORT_TIMEOUT:
                raise GreenworkerError(
                    f"process {pid} got HUP, but does not report the result, so read its log. That needs Type=notify"
                ) from None
        has_begun |= state == ReloadState.LOADING
        if has_begun and state == ReloadState.FAILED:
            raise GreenworkerError("the new code or settings failed to start; the worker's log has the reason")
        if has_begun and state == ReloadState.READY:
            return
    raise GreenworkerError(
        f"the reload is not done after {format_duration(timeout)}, and goes on; see the worker's log. If it waits for "
        "long tasks, raise --wait"
    )
