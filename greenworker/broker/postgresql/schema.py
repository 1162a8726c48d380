"""The schema's version, and the scripts that create and migrate it.

A released script never changes. A change is a new entry of MIGRATIONS, which a database gets on first use.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import resources
from typing import Any

from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.postgresql.address import DEFAULT_SCHEMA, Address

MIGRATIONS = (("1-queues", "1-limits", "1-stores"),)  # the files of each version
VERSION = len(MIGRATIONS)

Execute = Callable[[str], list[tuple[Any, ...]]]

LOCK = "SELECT 1 FROM pg_advisory_xact_lock(1735879539, 0)"  # "gwks"
# CREATE SCHEMA IF NOT EXISTS would need the right to create schemas, even if this one is there.
_BEGINNING = """\
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = '{schema}') THEN
        CREATE SCHEMA "{schema}";
    END IF;
END $$;

-- id tells this database from others.
CREATE TABLE greenworker.version (version integer NOT NULL, id text NOT NULL DEFAULT gen_random_uuid());
INSERT INTO greenworker.version VALUES (0);
"""


def qualified(statement: str, schema: str) -> str:
    """Return a statement that was written for the default schema, for ``schema``."""
    return statement if schema == DEFAULT_SCHEMA else statement.replace(f"{DEFAULT_SCHEMA}.", f'"{schema}".')


def script_from(version: int, schema: str) -> str:
    """Return the statements that bring a schema from ``version`` to VERSION. 0 means that there is none."""
    folder = resources.files(__package__) / "sql"
    parts = [] if version else [_BEGINNING.format(schema=schema)]
    parts += [(folder / f"{name}.sql").read_text() for names in MIGRATIONS[version:] for name in names]
    parts.append(f"UPDATE greenworker.version SET version = {VERSION};\n")
    return qualified("\n\n".join(parts), schema)


def read_version(execute: Execute, address: Address) -> tuple[int, str]:
    """Return the schema's version and its id, or (0, ""). Raise LoginRefusedError if it is newer than this code."""
    exists = f"SELECT 1 FROM pg_catalog.pg_tables WHERE schemaname = '{address.schema}' AND tablename = 'version'"
    if not execute(exists):
        return 0, ""
    [(version, identity)] = execute(qualified("SELECT version, id FROM greenworker.version", address.schema))
    if version > VERSION:
        raise LoginRefusedError(
            f"{address.name}: the schema {address.schema} has version {version}, and this greenworker knows only "
            f"versions up to {VERSION}: upgrade greenworker"
        )
    return version, identity


def migrate(execute: Execute, run_script: Callable[[str], object], address: Address) -> str:
    """Bring the schema up to date, and return its id. Call this in a transaction. Others wait for its end."""
    execute(LOCK)
    version, identity = read_version(execute, address)
    if version == VERSION:
        return identity
    run_script(script_from(version, address.schema))
    return read_version(execute, address)[1]
