"""A URL means what it means to libpq, wherever it is given, and its password is never shown."""

from __future__ import annotations

import traceback
from typing import Any

import pytest
from celery import Celery
from kombu import Connection
from psycopg.conninfo import conninfo_to_dict

from greenworker.app.app import App
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError
from greenworker.broker.postgresql.address import parse_address
from greenworker.broker.postgresql.driver import PostgresDriver
from greenworker.celery_compat.config.settings import with_project
from greenworker.control.inspect_commands import _broker
from greenworker.settings import load_settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import BROKER_URLS, RESULTS_URL, STORE_URL
from tests.support.scene import OpenScene
from tests.support.servers.postgres import Postgres
from tests.support.worker import Worker

AS_IN_LIBPQ = (
    *("", "/", "/shop", "@db", "me@", ":5433", "db:/shop", "me:s3cret@:/shop", "one:,two:5433,/shop", "db?"),
    *("db/shop?user=me@corp", "me:s3cret@db:5433/shop?application_name=a@b/c", "me@db?application_name=a@b"),
    *("db/shop?password=s3cret@s3cret", "db/shop@eu", "me:s3cret@db:5433/shop@eu?user=me@corp"),
    *("%2Frun%2Fpostgresql/shop", "%2Frun%2Fa%3Ab:5433/shop", "/shop?host=/run/postgresql", "/shop?host=@abstract"),
    *("[::1]", "me:s3cret@[::1]:5433,[::2],db/shop", "[fe80::1%25eth0]:5433/shop", "[db]/shop", "/?host=::1,::2"),
    *("db/shop?application_name=&options=", "db:5433/shop?host=&port=", "db?user=a&user=b", "db?user=a&"),
    *("db?ssl=true", "db?sslmode=disable&ssl=true", "db?ssl=true&sslmode=disable", "db?requiressl=1"),
    *("me:s3cret;+#?[s3cret@db/a;b+c#d?application_name=a;b+c#d?e", "me:s3cret?abc=d@db/shop", "db/a%20b/c"),
    *("?service=shop", "m\u00e9:s3cret\u2100@db/caf\u00e9"),
)
# What libpq refuses or reads differently, and how to tell it the same.
BEYOND_LIBPQ = {
    "me@corp:s3cret@s3cret@db/shop": "me%40corp:s3cret%40s3cret@db/shop",
    "me:s3cret@s3cret/s3cret@db/shop": "me:s3cret%40s3cret%2Fs3cret@db/shop",
    "me:12/s3cret@db:5433": "me:12%2Fs3cret@db:5433",
    "me:s3cret/s3cret@db": "me:s3cret%2Fs3cret@db",
    "me:a@s3cret?b=c@db/shop?user=me@corp": "me%40corp:a%40s3cret%3Fb=c@db/shop",
    "db?user=me@corp": "me%40corp@db",
    "db?port=1&password=s3cret@s3cret": ":s3cret%40s3cret@db:1",
    "me:s3cret s3cret@db?options=-c a=b & port = 1": "me:s3cret%20s3cret@db:1?options=-c%20a%3Db",
    "db?sslmode=&schema=": "db",
    "db?sslmode=verify-full&ssl=true": "db?sslmode=verify-full",
}


@pytest.mark.parametrize("rest", [*AS_IN_LIBPQ, *BEYOND_LIBPQ])
def test_url_means_the_same_everywhere(rest: str) -> None:
    url = f"postgresql://{rest}"
    defaults = parse_address("postgresql://").parameters
    expected = {**defaults, **conninfo_to_dict(f"postgresql://{BEYOND_LIBPQ.get(rest, rest)}")}
    project = Celery(broker=url, set_as_current=False)
    for each in (
        url,
        *BROKER_URLS.parse(url),
        RESULTS_URL.parse(url),
        STORE_URL.parse(url),
        *App("shop", broker=url).settings.broker.url,
        *with_project(load_settings(environ={"HOME": "/home/someone"}), project).broker.url,
        project.connection_for_write().hostname,
    ):
        driver = PostgresDriver([each], ConnectionOptions())
        assert driver.address.parameters == expected
        connection = Connection(*driver.for_kombu().urls)
        assert parse_address(connection.hostname) == driver.address
        assert "s3cret" not in f"{mask_url(each)} {driver.address.name} {connection!r}"
        with_certificate = PostgresDriver([each], ConnectionOptions(tls_ca="/a@b"))
        assert with_certificate.address.parameters.items() >= {**expected, "sslrootcert": "/a@b"}.items() - {
            ("sslmode", "require")  # ssl=true does not turn off the verification
        }


def test_messages_name_ipv6_hosts_as_written() -> None:
    url = "postgresql://[::1]:5433,[fe80::1%25eth0]/shop"
    assert parse_address(url).name == f"broker {url}"


def test_stats_do_not_show_the_password() -> None:
    assert "s3cret" not in str(_broker(App("shop", broker="postgresql://me:s3cret@db/shop").settings.broker))


@pytest.mark.parametrize("rest", ["me:s3cret/shop", "me:s3cret%ff@db", "me:s3cret%@db", "me:s3cret@[::1"])
def test_invalid_url_is_refused_without_its_password(rest: str) -> None:
    with pytest.raises(LoginRefusedError, match="invalid URL") as raised:
        _ = parse_address(f"postgresql://{rest}").parameters
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("kind", [BROKER_URLS, RESULTS_URL, STORE_URL])
@pytest.mark.parametrize("rest", ["me:s3cret", "db:70000", "a/b postgresql://me@c/d", "a/b;postgresql://me@c/d"])
def test_settings_refuse_a_wrong_port_and_a_second_url(kind: Any, rest: str) -> None:
    with pytest.raises(ValueError, match=r"a port from|one (PostgreSQL )?URL"):
        kind.parse(f"postgresql://{rest}")


@pytest.mark.full
def test_celery_project_runs_on_a_url_that_kombu_would_split(
    postgresql_session: Postgres, open_scene: OpenScene
) -> None:
    postgresql_session.execute('CREATE ROLE "me@corp" LOGIN')
    postgresql_session.execute('CREATE DATABASE "a;b@c" OWNER "me@corp"')
    host = f"[127.0.0.1]:{postgresql_session.port}"
    url = f"postgresql://:s3cret;s3cret@{host},{host}/a;b@c?user=me@corp"
    scene = open_scene(url=url)
    project = f"from celery import Celery\napp = Celery(broker={url!r})\n"
    project += "@app.task(name='tests.add')\ndef add(a, b): print(f'sum {a + b}')"
    with Worker(scene.folder, app="shop", files={"shop.py": project}) as worker:
        scene.send("add", 1, 2)
        worker.wait_for_line("sum 3")
    assert "s3cret" not in worker.output
