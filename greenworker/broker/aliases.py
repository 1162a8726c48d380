"""Registers greenworker's transports with kombu, so that a Celery sender needs only a new ``broker_url``.

kombu has no entry point for transports, but it imports those for serializers, and setup.cfg names this module as one.
It is therefore imported by every program that uses kombu, and must stay this small.
"""

from __future__ import annotations

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("sqlite", "greenworker.broker.sqlite.transport:SqliteTransport")
TRANSPORT_ALIASES.setdefault("postgresql", "greenworker.broker.postgresql.transport:PostgresTransport")
TRANSPORT_ALIASES.setdefault("postgres", TRANSPORT_ALIASES["postgresql"])

NO_SERIALIZER = (None, None, "application/x-greenworker-none")  # no encoder and no decoder
