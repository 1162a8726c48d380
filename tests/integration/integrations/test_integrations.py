"""An operator sees the integrations, and can turn them off."""

import json

import pytest

from greenworker.cli.main import run
from greenworker.errors import EXIT_CONFIG
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.scheduling.services import Shop
from tests.support.servers.limited_service import Service

DRIVERS = """
import sqlite3, grpc, django.conf, django.db
django.conf.settings.configure()
assert type(sqlite3.connect(":memory:")) is sqlite3.Connection
"""


@pytest.mark.full
def test_doctor_lists_active_disabled_and_declined_integrations(open_scene):
    shop = Shop(open_scene("redis", results="redis"))
    (shop.scene.folder / "grpc.py").write_text("")
    (shop.scene.folder / "drivers.py").write_text(DRIVERS)
    settings = {"include": "drivers, psycopg2", "disabled_integrations": "sqlite, http, django, psycopg2"}
    with Service(capacity=0).running() as host, shop.worker(worker=settings, **BEGIN_GREEN) as worker:
        for place in "green", "child":
            assert shop.run(f"{place}.fetch", f"http://{host}/", "requests") == [503]
            assert shop.run(f"{place}.fetch", f"http://{host}/", "httpx") == [503]
        assert shop.inspect("services")[host]["refusals"] == 2
        findings = json.loads(shop.command("doctor", "--json").stdout)["findings"]
    active, disabled, declined = (each["text"] for each in findings if each["check"] == "integrations")
    assert active.startswith("Active: ")
    assert {"certificates", "django_cache", "httpx", "redis"} <= set(active.replace(",", "").split())
    assert disabled == "Disabled: django, http, psycopg2, sqlite"
    assert any("psycopg2: its integration is off" in each["text"] for each in findings)
    assert declined.startswith("The grpc integration does not fit")
    assert worker.output.count("Cannot adapt") == 1


def test_an_unknown_name_is_refused(capsys):
    assert run(["check-config", "--worker-disabled-integrations", "postgres"]) == EXIT_CONFIG
    assert "psycopg2" in capsys.readouterr().err
