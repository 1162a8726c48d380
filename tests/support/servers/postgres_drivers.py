"""Opens a connection to PostgreSQL in each of the ways that ``in_transaction`` takes."""

import psycopg
import psycopg2
import sqlalchemy
from psycopg.rows import dict_row

DRIVERS = {
    "psycopg": lambda url: psycopg.connect(url, row_factory=dict_row),
    "psycopg2": psycopg2.connect,
    "sqlalchemy": lambda url: sqlalchemy.create_engine(
        url.replace("://", "+psycopg://"), poolclass=sqlalchemy.NullPool
    ).raw_connection(),
}
