"""``[http]``: the addresses that need a token, and token validation."""

from __future__ import annotations

import pytest

from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from greenworker.settings.early import wants_supervisor

HOME = {"HOME": "/home/someone"}


def load(**http: str) -> str:
    """Load the settings and return the listen address as a string."""
    listen = load_settings(overrides={("http", key): text for key, text in http.items()}, environ=HOME).http.listen
    return str(listen)


@pytest.mark.parametrize("address", ["127.0.0.1:9270", "127.8.0.1:0", "[::1]:9270", "localhost:80", "unix:/run/a b"])
def test_local_address_needs_no_token(address: str) -> None:
    assert load(listen=address) == address


@pytest.mark.parametrize("address", ["0.0.0.0:9270", ":9270", "[::]:9270", "10.0.0.1:1", "worker.example:9270"])
def test_public_address_requires_token(address: str) -> None:
    with pytest.raises(SettingsError, match=r"reachable from other machines.*set \[http\] token"):
        load(listen=address)
    assert load(listen=address, token="0123456789abcdef") == address


@pytest.mark.parametrize("address", ["9270", "localhost", "a:b", "a:65536", "::1:9270", "unix:relative", "http://a:1"])
def test_invalid_address_is_rejected(address: str) -> None:
    with pytest.raises(SettingsError, match="expected HOST:PORT"):
        load(listen=address)


@pytest.mark.parametrize("token", ["short", "0123456789 abcdef", "credential:", "credential:../../etc/passwd"])
def test_invalid_token_is_rejected_without_being_shown(token: str) -> None:
    with pytest.raises(SettingsError, match="at least 16 characters") as raised:
        load(token=token)
    assert token not in str(raised.value).replace("credential:NAME", "")


def test_http_listen_enables_supervisor() -> None:
    assert wants_supervisor(["--http-listen", "127.0.0.1:9270"], {})
    assert wants_supervisor([], {"GREENWORKER_HTTP_LISTEN": "unix:/run/web"})
    assert not wants_supervisor(["--http-token", "0123456789abcdef"], {})
    assert not wants_supervisor(["--http-listen", "nonsense"], {}), "the loader says what is wrong with it"
