"""Secrets that have their own setting, such as the broker password, and may come from systemd credentials.

See LoadCredential= in systemd.exec(5): each credential is a file in a directory that only the service can read.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

from greenworker.errors import SettingsError
from greenworker.settings.model import Settings
from greenworker.settings.urls import is_embedded

CREDENTIAL_PREFIX = "credential:"
DIRECTORY_VARIABLE = "CREDENTIALS_DIRECTORY"


class NoCredentialsError(SettingsError):
    """Only the service can reach the broker: it has the credential that a setting names, or may read the settings."""


def with_password(settings: Settings, environ: Mapping[str, str]) -> Settings:
    """Return ``settings`` with ``[broker] password`` added to each URL that has none, or raise SettingsError."""
    given, urls = settings.broker.password, settings.broker.url
    if given is None or not urls or is_embedded(urls):
        return settings
    password = quote(resolve_secret("[broker] password", given, environ), safe="")
    return replace(settings, broker=replace(settings.broker, url=tuple(_add_password(url, password) for url in urls)))


def _add_password(url: str, password: str) -> str:
    scheme, _, rest = url.partition("://")
    user, location = rest.rpartition("@")[::2]
    return url if ":" in user or "/" in user else f"{scheme}://{user}:{password}@{location}"


def resolve_secret(setting: str, given: str, environ: Mapping[str, str]) -> str:
    """Return the value given for ``setting``, or the content of the credential that it names.

    Raise SettingsError if the credential cannot be read.
    """
    if not given.startswith(CREDENTIAL_PREFIX):
        return given
    name, directory = given.removeprefix(CREDENTIAL_PREFIX), environ.get(DIRECTORY_VARIABLE)
    if not directory:
        raise NoCredentialsError(
            [
                f"{setting}: credential {name} must come from systemd, but systemd passed no credentials to this "
                f"process; add LoadCredential={name}:FILE to the unit, or set ${DIRECTORY_VARIABLE}"
            ]
        )
    try:
        return Path(directory, name).read_text().rstrip("\n")
    except (OSError, ValueError) as exc:
        problem = f"{setting}: expected a credential {name} in {directory}: {exc}; see LoadCredential= in the unit"
        raise SettingsError([problem]) from None
