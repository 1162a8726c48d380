"""``[broker] password``, given directly or as a systemd credential."""

import pytest

from greenworker.errors import SettingsError
from greenworker.settings import load_settings


def urls(*given, password, **environ):
    overrides = {("broker", "url"): " ".join(given), ("broker", "password"): password}
    return load_settings(overrides=overrides, environ={"HOME": "/home/someone", **environ}).broker.url


def test_password_is_added_to_urls_without_one():
    given = ("amqp://me@one/v", "amqp://me:own@two//", "redis://three:1/0")
    assert urls(*given, password="p@/ss") == (
        "amqp://me:p%40%2Fss@one/v",
        "amqp://me:own@two//",
        "redis://:p%40%2Fss@three:1/0",
    )


def test_credential_is_read_from_credentials_directory(tmp_path):
    (tmp_path / "broker-password").write_text("s3cret\n")
    given = {"password": "credential:broker-password", "CREDENTIALS_DIRECTORY": str(tmp_path)}
    assert urls("amqp://me@one/v", **given) == ("amqp://me:s3cret@one/v",)


@pytest.mark.parametrize(
    ("folder", "told"), [("", "LoadCredential=pw:FILE"), ("/nowhere", "a credential pw in /nowhere")]
)
def test_missing_credential_raises_settings_error(folder, told):
    with pytest.raises(SettingsError, match=told):
        urls("amqp://me@one/v", password="credential:pw", CREDENTIALS_DIRECTORY=folder)
