"""Who creates and upgrades the schema, and what happens when it is old, newer or damaged."""

from __future__ import annotations

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from greenworker import App, in_transaction
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.schema_changes import SchemaChanges
from greenworker.errors import GreenworkerError
from tests.support.broker.postgresql import MAIL, driver_at, locked, publish, schema_of, separately
from tests.support.broker.sources import PumpedSource
from tests.support.polling import wait_until
from tests.support.repository.released import released
from tests.support.scene import counted, waiting_on
from tests.support.servers.postgres import query
from tests.support.worker import run_in_process


def revision_at(url):
    with SchemaChanges.allowed_if(False):
        return driver_at(f"{url}&application_name=looking").health().schema_revision


def with_grants(script, role):
    return script.replace("--   GRANT", "GRANT").replace("that_role", role)


@pytest.fixture(scope="module")
def old_script(tmp_path_factory):
    """The statements with which 0.7.0 creates the schema ``placeholder``."""
    command = [sys.executable, "-m", "greenworker", "migrate", "--sql", "-b", "postgresql://db/shop?schema=placeholder"]
    return subprocess.check_output(
        command, cwd=released("0.7.0", tmp_path_factory.mktemp("old")), text=True, timeout=60
    )


@pytest.fixture
def old_url(old_script, postgresql_url, role):
    """The URL of a schema of 0.7.0, which ``role`` may use."""
    query(postgresql_url, with_grants(old_script, role).replace("placeholder", schema_of(postgresql_url)))
    return postgresql_url


@pytest.mark.parametrize("fixture", ["postgresql_url", "old_url"])
def test_many_create_or_upgrade_the_schema_at_once(request, fixture):
    url = request.getfixturevalue(fixture)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(publish, separately(url, 8), [[1]] * 8))
    assert (waiting_on(url, "mail"), query(url, "SELECT version FROM version"), revision_at(url)) == (8, [(1,)], 2)


@pytest.mark.parametrize("fixture", ["postgresql_url", "old_url"])
def test_every_table_gets_a_replica_identity(request, fixture):
    url = request.getfixturevalue(fixture)
    publish(url, [1])
    lacking_identity = """SELECT relname FROM pg_class WHERE relnamespace = current_schema::regnamespace
        AND relkind = 'r' AND relreplident <> 'f' AND oid NOT IN (SELECT indrelid FROM pg_index WHERE indisprimary)"""
    assert query(url, lacking_identity) == []


def test_upgrade_does_not_wait_for_open_transactions(postgresql_session, old_url):
    tables = query(old_url, "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname = current_schema")
    with locked(postgresql_session, ", ".join(name for (name,) in tables), "ROW EXCLUSIVE"):
        publish(old_url, [1])
        assert revision_at(old_url) == 2


def test_role_without_ddl_is_refused_until_an_administrator_upgrades(postgresql_session, old_url, role, tmp_path):
    url = old_url.replace("//shop@", f"//{role}@")
    advice = "migrate --sql --from-revision 1"

    def send_in_transaction():
        app = App("shop", broker=url, set_as_current=False)
        with app, psycopg.connect(url.partition("?")[0]) as connection, in_transaction(connection):
            app.send_task("shop.mail")

    with pytest.raises(LoginRefusedError, match=f"expected revision 2 .* got 1 .*{advice}"):
        driver_at(url).connect()
    with pytest.raises(GreenworkerError, match=advice):
        send_in_transaction()
    assert run_in_process(tmp_path, "migrate", "-b", url)[0] == 69
    assert "--from-revision 1" in " ".join(
        run_in_process(tmp_path, "doctor", "-b", old_url, "--timeout", "0.1")[1].split()
    )
    postgresql_session.execute(
        f"CREATE ROLE admin_{role} SUPERUSER; SET ROLE admin_{role};"
        "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;"
        + run_in_process(tmp_path, *advice.split(), "-b", url)[1]
        * 2
    )
    send_in_transaction()
    publish(url, [1])
    with closing(PumpedSource(url, [MAIL], 10)) as consumer:
        assert consumer.take(1)[0].ack()
    assert waiting_on(url) == 1


def test_role_without_ddl_works_on_the_printed_schema(postgresql_session, postgresql_url, role, tmp_path, capsys):
    url = postgresql_url.replace("//shop@", f"//{role}@")
    assert run_in_process(tmp_path, "migrate", "-b", url)[0] == 69
    error = capsys.readouterr().err
    assert "permission denied" in error and "migrate --sql" in error
    postgresql_session.execute(with_grants(run_in_process(tmp_path, "migrate", "--sql", "-b", url)[1], role))
    assert "has version 1, revision 2" in run_in_process(tmp_path, "migrate", "-b", url)[1]
    publish(url, [1])
    with closing(PumpedSource(url, [MAIL], 10)) as consumer:
        assert consumer.take(1)[0].ack()


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        ("UPDATE version SET version = 99", "has version 99.*upgrade greenworker"),
        ("DROP TABLE receipts", "is incomplete.*receipts.*Restore"),
        ("DROP TABLE version", "is incomplete.*version"),
        ("DROP FUNCTION maintain", "is incomplete.*maintain"),
        ("ALTER TABLE sessions DROP CONSTRAINT sessions_pkey", "is incomplete.*sessions"),
    ],
)
def test_newer_or_partial_schema_is_refused(postgresql_url, damage, text):
    publish(postgresql_url, [1])
    query(postgresql_url, damage)
    with pytest.raises(LoginRefusedError, match=text):
        driver_at(postgresql_url).connect()


@pytest.mark.parametrize("damage", ["TRUNCATE version, queues, receipts", "DROP FUNCTION publish_2"])
def test_emptied_schema_or_partial_revision_is_repaired(postgresql_url, damage):
    publish(postgresql_url, [1])
    query(postgresql_url, damage)
    publish(postgresql_url, [2])
    assert (waiting_on(postgresql_url, "mail"), revision_at(postgresql_url)) == (2, 2)
    assert query(postgresql_url, "SELECT version FROM version") == [(1,)]


def test_schema_is_created_under_a_publication_of_all_tables(postgresql_session, tmp_path):
    postgresql_session.execute("CREATE DATABASE captured OWNER shop")
    postgresql_session.execute("CREATE PUBLICATION everything FOR ALL TABLES", "captured")
    url = postgresql_session.url().removesuffix("shop") + "captured"
    assert run_in_process(tmp_path, "migrate", "-b", url)[0] == 0


@pytest.mark.parametrize(
    "command",
    [
        "doctor",
        "queues",
        "history",
        "failed list",
        "dead list",
        "task x",
        "status",
        "top",
        "inspect active",
        "purge -f",
        "unpark",
    ],
)
def test_command_that_only_looks_creates_nothing(postgresql_url, tmp_path, command):
    arguments = [
        *command.split(),
        "-b",
        postgresql_url,
        *([] if re.search("list|purge|unpark", command) else ["--timeout", "0.3"]),
    ]
    code, _ = run_in_process(tmp_path, *arguments)
    assert query(postgresql_url, "SELECT current_schema") == [(None,)]
    publish(postgresql_url, [1])
    assert run_in_process(tmp_path, *arguments)[0] == code


@pytest.mark.full
def test_backlog_of_revision_1_runs_once_after_the_upgrade(old_url, open_scene, tmp_path):
    scene = open_scene(url=old_url, results=old_url, worker={"concurrency": 4}, task={"history": "1h"})
    program = (
        f"from greenworker import App; app = App('shop', broker={old_url!r})\n"
        "for number in range(200): print(app.send_task('tests.work', [0.0], priority=number % 10).id)"
    )
    folder = released("0.7.0", tmp_path)
    sent = subprocess.check_output([sys.executable, "-c", program], cwd=folder, text=True, timeout=60).split()
    with pytest.raises(LoginRefusedError, match="got 1"):
        revision_at(old_url)
    [worker] = scene.start("new")
    assert revision_at(old_url) == 2
    wait_until(lambda: set(scene.ids("end")) == set(sent), 90.0)
    assert (len(sent), counted(scene.ids("end"))) == (200, {})
    assert "ERROR" not in worker.output
