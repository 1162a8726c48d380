"""Installs the integrations."""

import functools
from pkgutil import resolve_name

from greenworker.green.patching import call_when_imported

OBSERVERS = {
    "http.client": "http_client:install",
    "urllib3.connection": "http_client:install_urllib3",
    "httpx": "httpx:install",
    "httpx2": "httpx:install_httpx2",
    "aiohttp": "aiohttp:install",
    "smtplib": "smtp:install",
    "logging": "logs:install",
}


@functools.cache
def observe_calls() -> None:
    for module, installer in OBSERVERS.items():
        call_when_imported(module, resolve_name(f"greenworker.integrations.calls.{installer}"))
