"""How the worker learns that PostgreSQL is full, or how much room it has, whatever its language and version."""

import gettext
import subprocess
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import psycopg2
import pytest

from greenworker.integrations.django.database_servers import usable_connections
from greenworker.integrations.drivers.full_server import is_server_full
from tests.conftest import skip_or_fail
from tests.support.integrations.database_tasks import make_worker, outcomes
from tests.support.integrations.django_project import server
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing

__all__ = ["server"]

pytestmark = pytest.mark.full

CATALOGS = sorted(Path("/usr/share/locale").glob("*/LC_MESSAGES/postgres-*.mo"))
FULL = "sorry, too many clients already", 'too many connections for role "%s"', 'too many connections for database "%s"'
RESERVED = "remaining connection slots are reserved for non-replication superuser connections"
OTHERS = (
    'password authentication failed for user "%s"',
    'database "%s" does not exist',
    'role "%s" is not permitted to log in',
    'database "%s" is not currently accepting connections',
    "the database system is shutting down",
)
translated = pytest.mark.skipif(not CATALOGS, reason="this PostgreSQL has no translations")


@pytest.fixture(scope="module", autouse=True)
def locales():
    """Give the servers of this file two more locales."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        if CATALOGS:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            folder.chmod(0o755)  # the server is another user
            for name in "de_DE", "ja_JP":
                subprocess.run(
                    ["localedef", "-i", name, "-f", "UTF-8", folder / f"{name}.UTF-8"], timeout=60, check=True
                )
            patch.setenv("LOCPATH", f"{folder}:/usr/lib/locale")
        yield


def restart_with(server, setting):
    server.execute(f"ALTER SYSTEM SET {setting}")
    server.stop()
    server.start()


@translated
@pytest.mark.parametrize("catalog", CATALOGS, ids=lambda path: path.parts[-3])
def test_each_translation_of_a_full_server_is_recognized_and_no_other_refusal(catalog):
    with catalog.open("rb") as file:
        translate = gettext.GNUTranslations(file).gettext
    assert [each for each in map(translate, (*FULL, RESERVED)) if not is_server_full(OSError(each))] == []
    assert [each for each in map(translate, OTHERS) if is_server_full(OSError(each))] == []


@translated
def test_django_tasks_wait_for_a_german_server(open_scene, server):
    scene = open_scene("redis", results="redis")
    restart_with(server, "lc_messages = 'de_DE.UTF-8'")
    server.execute("CREATE ROLE limited LOGIN CONNECTION LIMIT 10 IN ROLE shop")
    with make_worker(scene, server, "-c", "60", DATABASE_SETTINGS='{"USER": "limited"}'):
        assert outcomes(scene, "hold_connection", True, count=60) == [1] * 60
    assert "zu viele Verbindungen" in server.log


@translated
def test_no_task_of_sqlalchemy_fails_beside_children_at_a_japanese_server(open_scene, request):
    skip_or_fail(request, missing())
    scene = open_scene("redis", results="redis", app="shop:app")
    (scene.folder / "shop.py").write_text(load_program("libraries/default_engine"))
    with Postgres(2) as server:
        restart_with(server, "lc_messages = 'ja_JP.UTF-8'")
        environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": server.url()}
        environ |= {"CORES": "2", "POOL": "QueuePool"}
        arguments = ["-c", "1000", "--children", "2"]
        with scene.worker(environ=environ, arguments=arguments, **{"task tests.green_query": {"isolation": "green"}}):
            for task in "query", "green_query":
                assert {type(each) for each in outcomes(scene, task, 0.3, count=30)} == {int}
        assert "残りの接続" in server.log


@pytest.mark.parametrize("driver", [psycopg, psycopg2], ids=lambda each: each.__name__)
def test_reserved_connections_are_not_counted_as_free(request, driver):
    skip_or_fail(request, missing())
    with Postgres(100) as server:
        with closing(driver.connect(server.url())) as connection:
            assert usable_connections(connection) == 75
            if connection.info.server_version < 160_000:
                pytest.skip("reserved_connections needs PostgreSQL 16")
        restart_with(server, "reserved_connections = 40")
        with closing(driver.connect(server.url())) as connection:
            assert usable_connections(connection) == 45
