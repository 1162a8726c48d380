"""A private PgBouncer in front of a test's PostgreSQL."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg2

from tests.support.polling import wait_until
from tests.support.servers.postgres import DATABASE, USER, Postgres
from tests.support.servers.rabbitmq import free_port

PROGRAM = Path("/usr/sbin/pgbouncer")
CONFIG = """
[databases]
* = host=127.0.0.1 port={server_port} user={user}

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = {mode}
default_pool_size = {size}
"""


def missing() -> str | None:
    """Return why PgBouncer cannot be started on this machine, or None."""
    return None if PROGRAM.exists() else "no pgbouncer here (apt-get install pgbouncer)"


@contextmanager
def pgbouncer(server: Postgres, mode: str, size: int) -> Iterator[int]:
    """Yield the port of a PgBouncer that has ``size`` connections to ``server``."""
    port = free_port()
    who = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.geteuid() == 0 else []  # it refuses root
    with tempfile.NamedTemporaryFile("w", suffix=".ini") as config:
        config.write(CONFIG.format(server_port=server.port, user=USER, port=port, mode=mode, size=size))
        config.flush()
        Path(config.name).chmod(0o644)
        command = ["setpriv", *who, "--pdeathsig", "KILL", str(PROGRAM), "--quiet", config.name]
        with subprocess.Popen(command, cwd="/") as process:
            try:
                wait_until(lambda: _answers(port))
                yield port
            finally:
                process.kill()


def query(port: int) -> None:
    """Connect and run a query, as a web server does for a request."""
    with closing(psycopg2.connect(host="127.0.0.1", port=port, user=USER, dbname=DATABASE)) as connection:
        connection.cursor().execute("SELECT 1")


def _answers(port: int) -> bool:
    try:
        query(port)
    except psycopg2.OperationalError:  # it is still starting
        return False
    return True
