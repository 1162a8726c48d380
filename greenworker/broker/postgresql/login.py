"""The parameters of each new connection, which may differ from the URL's: its password, first host and database."""

from __future__ import annotations

import os
import pkgutil
import sys
from collections.abc import Mapping
from typing import Any

from psycopg import OperationalError, pq
from psycopg.conninfo import conninfo_attempts

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.postgresql.address import Address
from greenworker.broker.postgresql.connection import Connection, InterruptedCallError, NoAnswerError, UnavailableError
from greenworker.errors import BrokerError

DEFAULT_PORT = "5432"
ANY_SERVER = {"target_session_attrs": "any"}


class QueuedError(UnavailableError):
    """The login has succeeded, but no statement is answered: a pooler has no connection to the server for it."""


class Login:
    """Thread-safe. ``latest`` has the parameters for a native thread, which must not call the project's code."""

    def __init__(self, address: Address) -> None:
        self.latest: Mapping[str, Any] = {}
        self.alias = address.django_alias  # of this database in Django, if that is known
        self._address = address
        self._answered = "", ""  # the host and port of the last connection
        self._test_database: str | None = None

    def connect(self, timeout: float, reply_timeout: float) -> Connection:
        """Connect to the first address that leads to the primary. Raise UnavailableError or LoginRefusedError."""
        try:
            attempts = conninfo_attempts(dict(self.renew()))
        except OperationalError as exc:
            raise UnavailableError(f"{self._address.name}: {exc}") from exc
        error: BrokerError | None = None
        for parameters in attempts:
            try:
                connection = self._connect_to(parameters, timeout, reply_timeout)
            except BrokerError as exc:
                if not isinstance(error, QueuedError):  # which says more than a standby's refusal
                    error = exc
                continue
            self._answered = connection.host_and_port
            self.latest = self._in_order(self.latest)
            return connection
        assert error is not None
        raise error

    def _connect_to(self, parameters: Mapping[str, Any], timeout: float, reply_timeout: float) -> Connection:
        """Ask the server whether it is the primary. libpq trusts the greeting, which a pooler never updates."""
        name = self._address.name
        needs_primary = parameters.get("target_session_attrs") in {"read-write", "primary"}
        if needs_primary and parameters.get("host"):  # otherwise libpq may find several hosts in a service file
            parameters = {**parameters, **ANY_SERVER}
        connection = Connection(name, parameters, timeout)
        try:
            if not connection.is_primary(reply_timeout) and needs_primary:
                raise UnavailableError(f"{name}: session is read-only")
        except BaseException as exc:
            connection.drop()
            if isinstance(exc, NoAnswerError):
                raise QueuedError(
                    f"{exc} after the login. Behind a pooler, either the server is away or the pool is full; if open "
                    "transactions fill it while they send tasks, let those join them, or give greenworker a direct URL"
                ) from exc
            if isinstance(exc, InterruptedCallError):
                raise UnavailableError(str(exc)) from exc  # the caller's statement was not sent
            raise
        return connection

    def renew(self) -> Mapping[str, Any]:
        """Return the current parameters, and keep them as ``latest``. Raise like ``connect``."""
        parameters = {**self._address.parameters, **self._from_django()}
        if database := self.test_database():
            parameters["dbname"] = database
        if self._address.password_provider is not None:
            parameters["password"] = self._password(self._address.password_provider)
        self.latest = self._in_order(parameters)
        return self.latest

    def test_database(self) -> str | None:
        """Return the database that Django's test runner has put in place of ours, if any.

        It stays in place after the tests, so that a late write cannot reach the real one.
        """
        if not hasattr(sys.modules.get("django.core.mail"), "outbox"):  # which test runners create
            return None
        from django.db import connections

        ours = self._address.parameters
        for alias, database in connections.settings.items():
            name = str(database["NAME"])
            if alias == self.alias:
                is_replaced = name.startswith(str(database["TEST"]["NAME"] or "test_"))
            else:
                has_same_port = str(database["PORT"] or DEFAULT_PORT) == ours.get("port", DEFAULT_PORT)
                is_replaced = has_same_port and f"{name}_".startswith(f"test_{ours.get('dbname')}_")
            if is_replaced and connections[alias].vendor == "postgresql":
                self._test_database = name
                break
        return self._test_database

    def _from_django(self) -> dict[str, Any]:
        alias = self._address.django_alias
        if alias is None or not ("django.db" in sys.modules or "DJANGO_SETTINGS_MODULE" in os.environ):
            return {}
        from django.db import connections

        subject = f"{self._address.name}: django_database"
        if alias not in connections or connections[alias].vendor != "postgresql":
            raise LoginRefusedError(f"{subject}: expected the alias of PostgreSQL in DATABASES, got {alias!r}")
        try:
            given = connections[alias].get_connection_params()
        except Exception as exc:  # the project's backend may ask a service for the password
            raise UnavailableError(f"{subject}: the backend's get_connection_params raised {exc!r}") from exc
        known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
        parameters = {key: value for key, value in given.items() if key in known and value is not None}
        if role := connections[alias].settings_dict["OPTIONS"].get("assume_role"):
            parameters["options"] = f"{parameters.get('options', '')} -c role={role}".strip()
        return parameters

    def _password(self, name: str) -> str:
        subject = f"{self._address.name}: password_provider"
        try:
            provider = pkgutil.resolve_name(name)
        except (ImportError, AttributeError, ValueError) as exc:
            raise LoginRefusedError(f"{subject}: expected module:function, got {name!r}: {exc}") from exc
        try:
            password = provider()
        except Exception as exc:  # it may ask a service, which may be back for the next attempt
            raise UnavailableError(f"{subject}: {name} raised {exc!r}") from exc
        if not isinstance(password, str):
            raise LoginRefusedError(f"{subject}: expected {name} to return a string, got {type(password).__name__}")
        return password

    def _in_order(self, parameters: Mapping[str, Any]) -> Mapping[str, Any]:
        """Begin with the host that answered last. A dead one before it would cost each connect a timeout."""
        lists = {key: str(parameters[key]).split(",") for key in ("host", "hostaddr", "port") if parameters.get(key)}
        hosts = lists.get("host") or lists.get("hostaddr", [])
        ports = lists.get("port", [""])
        for place, host in enumerate(hosts):
            if host == self._answered[0] and ports[place % len(ports)] in ("", self._answered[1]):
                return {**parameters, **{key: ",".join(each[place:] + each[:place]) for key, each in lists.items()}}
        return parameters
