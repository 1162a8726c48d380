"""The state directory, and the default URLs derived from it."""

from __future__ import annotations

import pwd
from dataclasses import replace
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.errors import SettingsError
from greenworker.settings.load import load_settings
from greenworker.settings.model import Settings, WorkerSettings
from greenworker.settings.state import NO_DIRECTORY, check_broker_directory, state_directory
from greenworker.settings.urls import database_path


@pytest.mark.parametrize(
    ("environ", "folder"),
    [
        ({"STATE_DIRECTORY": "/var/lib/gw", "XDG_DATA_HOME": "/x", "HOME": "/h"}, "/var/lib/gw"),
        ({"STATE_DIRECTORY": "/var/lib/gw:/var/lib/other"}, "/var/lib/gw"),
        ({"XDG_DATA_HOME": "/x", "HOME": "/h"}, "/x/greenworker"),
        ({"XDG_DATA_HOME": "relative", "HOME": "/h"}, "/h/.local/share/greenworker"),
        ({"HOME": "/h"}, "/h/.local/share/greenworker"),
    ],
)
def test_state_directory_precedence(environ: dict[str, str], folder: str) -> None:
    assert state_directory(Settings(), environ) == Path(folder)
    own = replace(Settings(), worker=WorkerSettings(state_directory="/srv/own"))
    assert state_directory(own, environ) == Path("/srv/own")


def test_state_directory_without_home_uses_passwd_entry() -> None:
    assert state_directory(Settings(), {}).is_absolute()


@pytest.mark.parametrize(
    ("given", "broker", "results"),
    [
        ({}, "sqlite:////s/broker.db", "sqlite:////s/results.db"),
        ({("broker", "url"): "sqlite:////q/b.db"}, "sqlite:////q/b.db", "sqlite:////q/results.db"),
        ({("broker", "url"): "SQLITE:////q/b.db"}, "SQLITE:////q/b.db", "sqlite:////q/results.db"),
        ({("broker", "url"): "amqp://h"}, "amqp://h", None),
        ({("results", "url"): "none"}, "sqlite:////s/broker.db", None),
        ({("broker", "url"): "amqp://h", ("results", "url"): "sqlite:////r/r.db"}, "amqp://h", "sqlite:////r/r.db"),
        ({("worker", "state_directory"): "/own"}, "sqlite:////own/broker.db", "sqlite:////own/results.db"),
    ],
)
def test_default_urls_are_derived_from_state_directory(
    given: dict[tuple[str, str], str], broker: str, results: str | None
) -> None:
    settings = load_settings(overrides=given, environ={"STATE_DIRECTORY": "/s"})
    assert settings.broker.url == (broker,)
    assert settings.results.url == results


def test_special_characters_in_directory_are_url_quoted() -> None:
    url = load_settings(environ={"STATE_DIRECTORY": "/a b?c#d%41"}).broker.url[0]
    assert not set(url) & set(" ?#")
    assert database_path(url) == Path("/a b?c#d%41/broker.db")


def test_home_is_required_only_for_embedded_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    def nobody(uid: int) -> None:
        raise KeyError(uid)

    monkeypatch.setattr(pwd, "getpwuid", nobody)
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    url = "amqp://host//"
    assert load_settings(overrides={("broker", "url"): url}, environ={}).broker.url == (url,)
    assert App("shop", broker=url, set_as_current=False).settings.broker.url == (url,)
    assert state_directory(load_settings(overrides={("broker", "url"): url}, environ={}), {}) == NO_DIRECTORY
    with pytest.raises(SettingsError, match=r"no home; set \[worker\] state_directory"):
        check_broker_directory(load_settings(environ={}))
