"""Notifications sent to systemd (service/systemd.py)."""

import contextlib
import socket
from pathlib import Path

import pytest

from greenworker.service.ipc import Report
from greenworker.service.systemd import SystemdNotifier


def test_each_state_change_is_notified(tmp_path):
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        systemd.settimeout(5.0)
        service = SystemdNotifier.from_environ({"NOTIFY_SOCKET": address})

        def told(alive=True, **report):
            service.notify(Report(**report), alive=alive)
            said = dict(line.split("=", 1) for line in systemd.recv(4096).decode().splitlines())
            assert said.pop("WATCHDOG", None) == ("1" if alive else None)
            return said

        assert told() == {"STATUS": "waiting for the broker"}
        first = told(ready=True, running=1_204, started=500, late=0.002)
        assert first == {"STATUS": "1,204 running, 500/s, lag 2 ms", "READY": "1"}
        assert "READY" not in told(ready=True)
        assert told(alive=False, ready=True, late=90.0) == {"STATUS": "0 running, 0/s, lag 90 s"}
        assert told(ready=True, is_disconnected=True, running=3) == {"STATUS": "waiting for the broker, 3 running"}
        before = told(ready=True, reloading=True)
        again = told(ready=True, reloading=True)  # systemd may have requested another reload meanwhile
        assert before["RELOADING"] == again["RELOADING"] == "1"
        assert int(before["MONOTONIC_USEC"]) < int(again["MONOTONIC_USEC"])
        assert told(ready=True)["READY"] == "1"
        ending = told(ending=True, running=2)
        assert ending["STOPPING"] == "1" and int(ending["EXTEND_TIMEOUT_USEC"]) > 1_000_000


def test_a_missing_broker_delays_ready_by_five_seconds_after_the_import(tmp_path, monkeypatch):
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        systemd.settimeout(5.0)
        service = SystemdNotifier(address)

        def told(now, is_loaded):
            with monkeypatch.context() as patch:
                patch.setattr("time.monotonic", lambda: now)
                service.notify(Report(), alive=False, is_loaded=is_loaded)
            return systemd.recv(4096).decode().splitlines()

        assert told(0, False) == told(100, False) == ["STATUS=importing the project"]
        assert told(101, True) == told(105, True) == ["STATUS=waiting for the broker"]
        assert told(106, True) == ["STATUS=waiting for the broker", "READY=1"]


def test_nothing_is_sent_without_notify_socket():
    service = SystemdNotifier.from_environ({})
    service._make_socket = lambda *_: pytest.fail("a socket was opened")
    service.notify(Report(ready=True))


def test_ready_is_sent_again_if_the_socket_was_missing(tmp_path):
    address = str(tmp_path / "notify")
    service = SystemdNotifier(address)
    service.notify(Report(ready=True))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        systemd.settimeout(5.0)
        service.notify(Report(ready=True))
        assert b"READY=1" in systemd.recv(4096)


@pytest.mark.parametrize("before", [Report(), Report(ready=True, reloading=True)], ids=["start", "reload"])
def test_ready_is_sent_again_if_the_socket_was_full(tmp_path, before):
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        systemd.setblocking(False)
        service = SystemdNotifier(address)
        for _ in range(int(Path("/proc/sys/net/unix/max_dgram_qlen").read_text()) + 2):
            service.notify(before)
        service.notify(Report(ready=True))
        with contextlib.suppress(BlockingIOError):
            while True:
                assert b"READY=1" not in systemd.recv(4096), "the socket was not full"
        service.notify(Report(ready=True))
        assert b"READY=1" in systemd.recv(4096)
