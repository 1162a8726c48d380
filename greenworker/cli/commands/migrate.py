"""``greenworker migrate``: creates or upgrades the schema in PostgreSQL, or prints the statements that do."""

from __future__ import annotations

import argparse
from contextlib import closing

from greenworker.app.services import servers
from greenworker.broker.postgresql import schema
from greenworker.broker.postgresql.address import DEFAULT_SCHEMA, parse_address
from greenworker.broker.postgresql.driver import PostgresDriver
from greenworker.cli.project import SHOWN, client_app
from greenworker.errors import EXIT_OK, UsageError
from greenworker.settings.command_line import add_arguments
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import is_postgresql

SUMMARY = "Create or upgrade greenworker's tables in PostgreSQL."

DESCRIPTION = """\
Workers and senders do this themselves when they first connect. If their role may not create tables, run this as one
that may, or give the output of --sql to whoever can. It is not Celery's migrate, which moves tasks between brokers."""

EPILOG = """\
exit codes: 0 success; 64 usage error; 69 server unavailable, or permission denied; 78 invalid settings

examples:
  greenworker migrate -b postgresql://owner@db/shop
  greenworker migrate --sql | psql shop
  greenworker migrate --sql --from-revision 1 | psql shop
"""

_GRANTS = """\
-- Workers and senders with another role need:
--   GRANT USAGE ON SCHEMA {schema} TO that_role;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO that_role;"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--sql", action="store_true", help="print the statements instead, without connecting")
    parser.add_argument(
        "--from-revision",
        type=int,
        choices=range(1, schema.REVISION + 1),
        metavar="N",
        help="with --sql, print the upgrade of a schema that has revision N; doctor shows it",
    )
    add_arguments(parser, shown=SHOWN)


def run(namespace: argparse.Namespace) -> int:
    settings = client_app("migrate", namespace).settings
    if namespace.sql:
        name = _schema_of(settings)
        print(f"BEGIN;\n\n{schema.script_from(namespace.from_revision or 0, name)}\nCOMMIT;")
        if not namespace.from_revision:
            print(f"\n{_GRANTS.format(schema=name)}")
        return EXIT_OK
    if namespace.from_revision:
        raise UsageError("--from-revision needs --sql; without both, this command finds the revision itself")
    found = [each for each in servers(settings) if isinstance(each, PostgresDriver)]
    drivers = {(each.address.url, each.address.schema): each for each in found}
    if not drivers:
        raise UsageError(
            f"expected a postgresql:// broker or store, got {mask_url(settings.broker.url[0])}, which needs no "
            "migration. To move tasks between brokers, use: celery migrate"
        )
    for driver in drivers.values():
        with closing(driver.database()) as database:
            database.connect()
        print(f"The schema {driver.address.schema} of {driver.address.name} has version 1, revision {schema.REVISION}.")
    return EXIT_OK


def _schema_of(settings: Settings) -> str:
    urls = (settings.broker.url[0], settings.cluster.store_url, settings.results.url)
    return next((parse_address(url).schema for url in urls if url and is_postgresql(url)), DEFAULT_SCHEMA)
