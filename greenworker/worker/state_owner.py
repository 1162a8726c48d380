"""Whose state a worker keeps: that of one app on one broker.

All projects of a user share the state directory, and usually the node name. A broker is known by the addresses in its
URLs, any one of which is enough. So its state outlasts a new password, and a change to the failover list.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from urllib.parse import parse_qsl, unquote

from greenworker.app.app import App
from greenworker.base.records import record
from greenworker.settings import Settings
from greenworker.settings.urls import broker_of, is_postgresql, split_postgresql

DEFAULT_PORTS = {"amqp": ":5672", "redis": ":6379", "postgresql": ":5432"}  # by driver
DEFAULT_PATHS = ("", "0")  # RabbitMQ's virtual host "/", and the first database of Redis
ADDRESS_PARAMETERS = ("virtual_host", "db", "master_name", "host", "hostaddr", "port", "dbname", "service")


@record
class StateOwner:
    """An app and the addresses of its broker. They contain no secrets."""

    app: str
    addresses: list[str]

    @classmethod
    def of(cls, app: App, settings: Settings) -> StateOwner:
        """Return the owner of the state of a worker with these settings."""
        project = "" if app.project is None else app.project.name
        addresses = [address for url in settings.broker.url for address in _addresses(url)]
        return cls(ascii([app.name, project, settings.broker.global_keyprefix]), addresses)

    def matches(self, other: StateOwner) -> bool:
        """Return whether both are the same app on the same broker."""
        return self.app == other.app and not set(self.addresses).isdisjoint(other.addresses)


def _addresses(url: str) -> Iterator[str]:
    """Yield each host in ``url`` with its virtual host or database, and without the login or any options."""
    if is_postgresql(url):
        location = "".join(split_postgresql(url)[1:])
    else:
        location = url.partition("://")[2].rpartition("@")[2]
    location, _, query = location.partition("?")
    hosts, _, path = location.partition("/")
    path = unquote(path).strip("/")
    if path in DEFAULT_PATHS:
        path = ""
    parameters = sorted(f"{name}={value}" for name, value in parse_qsl(query) if name in ADDRESS_PARAMETERS)
    driver = broker_of(url).driver
    for host in re.split("[,;]", hosts.lower()):
        short_host = host.removesuffix(DEFAULT_PORTS.get(driver, ""))
        yield " ".join([driver, f"{short_host}/{path}", *parameters])
