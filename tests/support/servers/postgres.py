"""A private PostgreSQL for tests, with its own port, user and data folder, and a low connection limit."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Self
from urllib.parse import parse_qsl

import psutil
import psycopg2

from tests.support.servers.conda import in_conda
from tests.support.servers.rabbitmq import free_port

RESERVED = 3  # connections reserved for the superuser, which the test uses to inspect the server
START_TIMEOUT = 60.0
USER, DATABASE = "shop", "shop"


def _binaries() -> Path | None:
    """Find the newest binaries. Debian has one folder per version, and none is on the PATH."""
    if postgres := in_conda("bin/postgres"):
        return postgres.parent
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    return found[-1].parent if found else None


def missing() -> str | None:
    """Return why PostgreSQL cannot be started on this machine, or None."""
    if _binaries() is None:
        return "no postgresql here (apt-get install postgresql)"
    return None


def query(url: str, statement: str) -> list[tuple[Any, ...]]:
    """Run a statement in the schema of a broker's URL, and return its rows. There are none until the schema exists."""
    base, _, parameters = url.partition("?")
    with closing(psycopg2.connect(base)) as connection, connection, connection.cursor() as cursor:
        cursor.execute(f"SET LOCAL search_path = {dict(parse_qsl(parameters)).get('schema', 'greenworker')}")
        try:
            cursor.execute(statement)
        except psycopg2.errors.UndefinedTable:
            return []
        return cursor.fetchall() if cursor.description else []


class Postgres:
    """A server that allows the user ``shop`` at most ``connections`` connections."""

    def __init__(self, connections: int, *, is_durable: bool = False, primary_port: int | None = None) -> None:
        """With ``primary_port``, it is an asynchronous streaming replica of the server there."""
        binaries = _binaries()
        assert binaries is not None
        self._binaries = binaries
        self.connections = connections
        self.port = free_port()
        self._is_durable = is_durable
        self._primary_port = primary_port
        self._numbers = itertools.count()
        # PostgreSQL refuses to run as root, and other users cannot enter pytest's folder.
        self._folder = Path(tempfile.mkdtemp(prefix="greenworker-postgres-"))
        self._process: subprocess.Popen[bytes] | None = None

    def url(self, driver: str = "postgresql") -> str:
        return f"{driver}://{USER}@127.0.0.1:{self.port}/{DATABASE}"

    def new_broker(self) -> str:
        """Return the URL of a schema that no other test uses. That is much quicker than a new database."""
        return f"{self.url()}?schema=broker{next(self._numbers)}"

    @property
    def log(self) -> str:
        """The server's log, which includes refused connections."""
        return (self._folder / "log").read_text(errors="replace")

    def cpu_seconds(self) -> float:
        """Return the CPU time of all its processes, including those that have ended."""
        assert self._process is not None
        main = psutil.Process(self._process.pid)
        seconds = sum(main.cpu_times()[:4])
        for child in main.children():
            with suppress(psutil.NoSuchProcess):
                seconds += sum(child.cpu_times()[:2])
        return seconds

    def execute(self, statement: str, database: str = DATABASE) -> list[tuple[Any, ...]]:
        """Run one statement as the superuser and return its rows."""
        connection = psycopg2.connect(host="127.0.0.1", port=self.port, user="postgres", dbname=database)
        connection.autocommit = True
        try:
            with connection.cursor() as cursor:
                cursor.execute(statement)
                return cursor.fetchall() if cursor.description else []
        finally:
            connection.close()

    def __enter__(self) -> Self:
        try:
            self._create()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)

    def use_tls(self, certificate: Path, key: Path) -> None:
        """Restart with this certificate."""
        for source, name in (certificate, "server.crt"), (key, "server.key"):
            copy = shutil.copy(source, self._folder / "data" / name)
            os.chown(copy, self._folder.stat().st_uid, -1)
            Path(copy).chmod(0o600)
        self.execute("ALTER SYSTEM SET ssl = on")
        self.stop()
        self.start()

    def stop(self) -> None:
        """Shut down as a service manager does, disconnecting the clients."""
        self._end(signal.SIGINT)

    def kill(self) -> None:
        """End all its processes at once, so that the next start has to recover."""
        self._end(signal.SIGQUIT)

    def _end(self, number: int) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(number)
            try:
                process.wait(30.0)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(10.0)

    def _create(self) -> None:
        data = self._folder / "data"
        if os.geteuid() == 0:
            shutil.chown(self._folder, "postgres", "postgres")
        self._folder.chmod(0o700)
        if self._primary_port is not None:
            primary = f"host=127.0.0.1 port={self._primary_port} user=postgres"
            copy = ["pg_basebackup", "-D", str(data), "-d", primary, "-R", "--checkpoint=fast", "--no-sync"]
            subprocess.run(self._as_its_user(copy), check=True, timeout=60.0, cwd="/")
            self.start()
            return
        initialise = ["initdb", "-D", str(data), "-U", "postgres", "-A", "trust", "--no-sync", "-E", "UTF8"]
        subprocess.run(self._as_its_user(initialise), check=True, stdout=subprocess.DEVNULL, timeout=60.0, cwd="/")
        self.start()
        self.execute(f"CREATE ROLE {USER} LOGIN", "postgres")
        self.execute(f"CREATE DATABASE {DATABASE} OWNER {USER}", "postgres")

    def start(self) -> None:
        command = ["postgres", "-D", str(self._folder / "data"), "-p", str(self.port), "-k", "", "-h", "127.0.0.1"]
        command += [] if self._is_durable else ["-F"]
        command += ["-c", f"max_connections={self.connections + RESERVED}"]
        command += ["-c", f"superuser_reserved_connections={RESERVED}"]
        # Cancel a query as soon as its client disconnects, as the manual advises for time limits.
        command += ["-c", "client_connection_check_interval=100ms"]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                self._as_its_user(command), stdout=log, stderr=log, start_new_session=True, cwd="/"
            )
        self._wait_until_ready()

    def _as_its_user(self, command: list[str]) -> list[str]:
        """Wrap ``command`` so that it runs as a non-root user and dies if the test run is killed."""
        who = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.geteuid() == 0 else []
        return ["setpriv", *who, "--pdeathsig", "KILL", str(self._binaries / command[0]), *command[1:]]

    def _wait_until_ready(self) -> None:
        assert self._process is not None
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            try:
                self.execute("SELECT 1", "postgres")
                return
            except psycopg2.OperationalError as exc:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"PostgreSQL did not start: {exc}\n{self.log}") from None
                time.sleep(0.05)
