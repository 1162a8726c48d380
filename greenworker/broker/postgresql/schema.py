"""The schema's revisions: which one a database has, and the scripts that create and upgrade it.

Rules:

* A released script never changes. A revision adds functions under new names, so that earlier releases keep working.
* A revision waits for no lock on a table, needs no new grants, and can be applied twice.
* A database has the last revision whose functions all exist. Nothing else records that, so nothing can disagree.
* The table ``version`` has the oldest revision whose clients may use the schema.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from importlib import resources
from typing import Any

from greenworker.base.records import record
from greenworker.broker.connection import LoginRefusedError
from greenworker.broker.postgresql.address import DEFAULT_SCHEMA, Address

SCRIPTS = (("1-queues", "1-limits", "1-stores"), ("2-failover",))  # the files of each revision
REVISION = len(SCRIPTS)

type Execute = Callable[[str], list[tuple[Any, ...]]]

LOCK = "SELECT 1 FROM pg_advisory_xact_lock(1735879539, 0)"  # "gwks"
# CREATE SCHEMA IF NOT EXISTS would need the right to create schemas, even if this one is there.
_BEGINNING = """\
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = '{schema}') THEN
        CREATE SCHEMA "{schema}";
    END IF;
END $$;

CREATE TABLE greenworker.version (version integer PRIMARY KEY, id text NOT NULL DEFAULT gen_random_uuid());
"""
_END = "INSERT INTO greenworker.version SELECT 1 WHERE NOT EXISTS (SELECT FROM greenworker.version);\n"
# A restore creates the indexes last, so a table without its key is not complete.
_OBJECTS = """
    WITH ours AS (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = '{schema}')
    SELECT relname::text FROM pg_catalog.pg_class AS tables
    WHERE relname = ANY ('{names}') AND relnamespace = (TABLE ours)
        AND (relname = 'version' OR (SELECT bool_or(indisunique) FROM pg_catalog.pg_index WHERE indrelid = tables.oid))
    UNION ALL SELECT proname::text FROM pg_catalog.pg_proc
    WHERE proname = ANY ('{names}') AND pronamespace = (TABLE ours)"""


@record
class SchemaState:
    """``revision`` is 0 if there is no schema. One whose tables were emptied no longer ``has_version``."""

    revision: int
    has_version: bool

    @property
    def is_current(self) -> bool:
        return self.revision == REVISION and self.has_version


def qualified(statement: str, schema: str) -> str:
    """Return a statement that was written for the default schema, for this one."""
    return statement if schema == DEFAULT_SCHEMA else statement.replace(f"{DEFAULT_SCHEMA}.", f'"{schema}".')


def script_from(revision: int, schema: str) -> str:
    """Return the statements that bring a schema from ``revision`` to REVISION. 0 means that there is none."""
    parts = [] if revision else [_BEGINNING.format(schema=schema)]
    parts += map(_read, SCRIPTS[revision:])
    return qualified("\n\n".join([*parts, _END]), schema)


def outdated(address: Address, revision: int, reason: str) -> LoginRefusedError:
    """Return the error for a schema that has not been upgraded, for that ``reason``."""
    return LoginRefusedError(
        f"{address.name}: expected revision {REVISION} of the schema {address.schema}, got {revision} ({reason}); "
        "run greenworker migrate as a role that may create functions there, or give an administrator the output of: "
        f"greenworker migrate --sql --from-revision {revision}"
    )


def read_state(execute: Execute, address: Address) -> SchemaState:
    """Raise LoginRefusedError if the schema is incomplete, or no longer serves this release."""
    expected = _names()
    names = "{" + ",".join(sorted(set().union(*expected))) + "}"
    found = {name for (name,) in execute(_OBJECTS.format(schema=address.schema, names=names))}
    if not found:
        return SchemaState(0, has_version=False)
    subject = f"{address.name}: the schema {address.schema}"
    version = None
    if "version" in found:
        [(version,)] = execute(qualified("SELECT max(version) FROM greenworker.version", address.schema))
    if version is not None and version > REVISION:
        raise LoginRefusedError(
            f"{subject} has version {version}, and this greenworker knows only versions up to {REVISION}: "
            "upgrade greenworker"
        )
    if missing := sorted(expected[0] - found):
        raise LoginRefusedError(
            f"{subject} is incomplete: it lacks {len(missing)} of greenworker's tables and functions, or their "
            f"indexes, such as {', '.join(missing[:3])}. Restore all of it, or begin without its tasks: drop it, or "
            "name another with ?schema= in the URL"
        )
    revision = next((number for number, added in enumerate(expected) if not added <= found), REVISION)
    return SchemaState(revision, has_version=version is not None)


@functools.cache
def _names() -> list[set[str]]:
    """Return the tables and functions that each revision adds."""
    created = re.compile(r"^CREATE (?:TABLE|FUNCTION|OR REPLACE FUNCTION) greenworker\.(\w+)", re.MULTILINE)
    names = [set(created.findall(_read(files))) for files in SCRIPTS]
    names[0].add("version")
    return names


def _read(files: tuple[str, ...]) -> str:
    folder = resources.files(__package__) / "sql"
    return "\n\n".join((folder / f"{name}.sql").read_text() for name in files)
