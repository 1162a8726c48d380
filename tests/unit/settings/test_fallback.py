"""A client that falls back to the embedded broker warns if a nearby file or variable names another broker."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from greenworker import App
from greenworker.settings import fallback


@pytest.fixture(autouse=True)
def unconfigured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("GREENWORKER_") or name in fallback.CELERY_NAMES]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(fallback, "FOLDERS", (".",))
    monkeypatch.chdir(tmp_path)
    Path("tox.ini").write_bytes(b"\xff not ours")


def load(**options: str) -> None:
    _ = App("shop", set_as_current=False, **options).settings


def test_warning_names_unused_ini_file_without_password(caplog: pytest.LogCaptureFixture) -> None:
    Path("shop.ini").write_text("[broker]\nurl = amqp://shop:secret@127.0.0.1/shop\n")
    load(config="shop.ini")
    load(broker="redis://127.0.0.1")
    assert not caplog.messages
    load()
    [warning] = caplog.messages
    assert "GREENWORKER_CONFIG=shop.ini" in warning
    assert "secret" not in warning


def test_warning_names_celery_broker_url_variable(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    load()
    assert not caplog.messages
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://127.0.0.1/3")
    load()
    assert "CELERY_BROKER_URL names redis://127.0.0.1/3" in caplog.text
