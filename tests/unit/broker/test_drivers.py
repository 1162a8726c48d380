"""The driver registry, and the interface that every driver provides."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import greenworker
from greenworker.broker.beat import BeatOptions
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.driver import Driver
from greenworker.broker.drivers import driver_class_for, make_driver, native_driver_class
from greenworker.broker.publisher import PublisherOptions
from greenworker.errors import BrokerError, StateFolderError
from greenworker.settings.urls import BROKERS
from tests.support.greenproc import run_patched
from tests.support.programs import load_program


@pytest.mark.parametrize("scheme", [scheme for broker in BROKERS for scheme in broker.schemes])
def test_each_scheme_has_a_driver(scheme: str) -> None:
    driver = driver_class_for(f"{scheme.upper()}://")
    assert issubclass(driver, Driver)
    assert native_driver_class(f"kombu+{scheme}://") is driver


def test_url_without_native_driver_uses_kombu() -> None:
    assert (
        driver_class_for("shop.transport:Mine://x")
        is driver_class_for("kombu+redis://")
        is driver_class_for("memory://")
    )


@pytest.mark.parametrize(
    "url", ["amqp://127.0.0.1:1//", "redis://127.0.0.1:1/0", "sqlite:///{}/broker.db", "memory://"]
)
def test_each_driver_provides_publisher_and_stores(url: str, tmp_path: Path) -> None:
    """No broker is running: lazily connecting objects are created, and eagerly connecting ones raise."""
    driver = make_driver([url.format(tmp_path)], ConnectionOptions(connect_timeout=1.0))
    publisher = driver.publisher(PublisherOptions(timeout=1.0))
    assert publisher.blocked is None
    publisher.close()
    assert driver.revoke_store()
    if url == "memory://":
        return
    driver.beat_store(PublisherOptions(), BeatOptions("shop")).close()
    with pytest.raises((BrokerError, StateFolderError), match=r"127\.0\.0\.1:1|broker\.db"):
        driver.dead_queue("mail.dead", PublisherOptions(timeout=1.0))


@pytest.mark.parametrize(
    ("url", "client"),
    [("amqp://127.0.0.1:1//", ""), ("redis://127.0.0.1:1/0", "redis"), ("sqlite:///{}/broker.db", "sqlite3")],
)
def test_worker_imports_only_its_own_driver(url: str, client: str, tmp_path: Path) -> None:
    printed = run_patched(
        "gevent",
        load_program("drivers/lazy_imports"),
        url.format(tmp_path),
    )
    assert printed.splitlines() == [url.partition(":")[0], client]


PIGEONS = load_program("drivers/pigeons")


def test_new_broker_needs_only_a_driver_package_and_a_registry_entry(tmp_path: Path) -> None:
    package = Path(greenworker.__file__).parent
    copy = shutil.copytree(package, tmp_path / "greenworker", ignore=shutil.ignore_patterns("__pycache__"))
    folder = copy / "broker" / "pigeon"
    folder.mkdir()
    (folder / "driver.py").write_text(PIGEONS)
    table = (copy / "settings" / "urls.py").read_text()
    row = 'BROKERS = (\n    BrokerKind("pigeon", ("pigeon",)),\n'
    (copy / "settings" / "urls.py").write_text(table.replace("BROKERS = (\n", row, 1))

    program = load_program("drivers/new_broker")
    (tmp_path / "messages").mkdir()
    done = subprocess.run(
        [sys.executable, "-c", program, f"pigeon://{tmp_path}/messages"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert "coo" in done.stdout, done.stderr
    assert not list((tmp_path / "messages").glob("*.msg"))
