"""Private Redis servers with their own ports, folders and configuration, so that tests can kill them."""

from __future__ import annotations

import itertools
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import redis

from tests.support.servers.rabbitmq import free_port

DATABASES = 10_000
MASTER_NAME = "mymaster"


def missing() -> str | None:
    """Return why Redis cannot be started on this machine, or None."""
    if shutil.which("redis-server") is None:
        return "no redis-server here (apt-get install redis-server)"
    return None


class RedisServer:
    """A server process. ``restart`` keeps its port and folder, and its data if ``append_only`` is set.

    ``options`` are configuration directives without the leading dashes, such as ``{"maxmemory": "5mb"}``.
    """

    def __init__(
        self, folder: Path, *, append_only: bool = False, options: Mapping[str, str | list[str]] | None = None
    ) -> None:
        self.folder = folder
        self.append_only = append_only
        self.options = dict(options or {})
        self.port = free_port()
        self._databases = itertools.count(1)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, timeout: float = 30.0) -> None:
        """Start the server and wait until it responds. Raise RuntimeError, with its log, after ``timeout`` seconds."""
        self.folder.mkdir(parents=True, exist_ok=True)
        # After a kill in the middle of a write, Redis itself would keep half of a script. See
        # docs/explanation/reliability.md. Given the manifest, Valkey 9.1's tool takes its own base file for damaged.
        for file in self.folder.glob("appendonlydir/*.incr.aof"):
            repair = [shutil.which("valkey-check-aof") or "redis-check-aof", "--fix", str(file)]
            subprocess.run(repair, input=b"y\n", capture_output=True, timeout=timeout, check=True)
        # setpriv kills the server if the test run is killed.
        command = ["setpriv", "--pdeathsig", "KILL", *self._command()]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        deadline = time.monotonic() + timeout
        while not self._responds():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"redis-server did not start:\n{self._log.read_text()}")
            time.sleep(0.02)

    def url(self, database: int = 0) -> str:
        return f"redis://127.0.0.1:{self.port}/{database}"

    def send(self, signum: signal.Signals) -> None:
        """Send a signal, such as SIGSTOP to freeze the server."""
        assert self._process is not None
        self._process.send_signal(signum)

    def new_database(self) -> str:
        """Return the URL of an unused database. Note that all databases of a server share its pub/sub channels."""
        if self._process is not None and self._process.poll() is not None:
            self.start()  # a crash has failed one test, and need not fail all later ones
        return self.url(next(self._databases))

    def stop(self) -> None:
        """Stop the server gracefully. Idempotent."""
        self._terminate(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the server, simulating a crash. Idempotent."""
        self._terminate(signal.SIGKILL)

    def restart(self) -> None:
        """Stop and start on the same port."""
        self.stop()
        self.start()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def _command(self) -> list[str]:
        command = ["redis-server", "--port", str(self.port), "--bind", "127.0.0.1"]
        databases = 16 if "maxmemory" in self.options else DATABASES  # in Redis 8, each takes 6 kB even when empty
        command += ["--dir", str(self.folder), "--databases", str(databases), "--save", "", "--daemonize", "no"]
        command += ["--appendonly", "yes" if self.append_only else "no", "--appendfsync", "always"]
        for name, value in self.options.items():
            command += [f"--{name}", *(value if isinstance(value, list) else [value])]
        return command

    @property
    def _log(self) -> Path:
        return self.folder / "redis.log"

    def _responds(self) -> bool:
        """Return whether the server responds to PING, even if only to ask for a password."""
        try:
            with socket.create_connection(("127.0.0.1", self.port), timeout=1.0) as connection:
                connection.sendall(b"PING\r\n")
                return connection.recv(16).startswith((b"+PONG", b"-NOAUTH"))
        except OSError:
            return False

    def _terminate(self, signum: signal.Signals) -> None:
        if self._process is None:
            return
        self._process.send_signal(signum)
        try:
            self._process.wait(10.0)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(10.0)
        self._process = None


class Sentinel(RedisServer):
    """A single sentinel that monitors ``master``, with a quorum of one.

    It logs in with the master's ``requirepass``, and uses its ``tls-port`` if ``options`` include ``tls-replication``.
    """

    def __init__(
        self,
        folder: Path,
        master: RedisServer,
        *,
        password: str | None = None,
        options: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(folder, options=options)
        self._master = master
        self._password = password

    def _command(self) -> list[str]:
        master = self._master.options
        master_port = master["tls-port"] if "tls-replication" in self.options else self._master.port
        lines = [
            f"port {self.port}",
            "bind 127.0.0.1",
            f"dir {self.folder}",
            f"sentinel monitor {MASTER_NAME} 127.0.0.1 {master_port} 1",
            f"sentinel down-after-milliseconds {MASTER_NAME} 500",
            f"sentinel failover-timeout {MASTER_NAME} 2000",
            *([f"requirepass {self._password}"] if self._password else []),
            *([f"sentinel auth-pass {MASTER_NAME} {master['requirepass']}"] if "requirepass" in master else []),
            *(f"{name} {value}" for name, value in self.options.items()),
        ]
        configuration = self.folder / "sentinel.conf"  # the sentinel writes to it, too
        configuration.write_text("\n".join(lines) + "\n")
        return ["redis-server", str(configuration), "--sentinel"]


def client(url: str) -> Any:
    """Return a plain redis-py client, to inspect or modify a database."""
    return redis.Redis.from_url(url, socket_timeout=5.0)
