import sqlite3
import sys
import threading
import time
from contextlib import contextmanager

from tests.programs.libraries.common import concurrently, interrupt, raises

PATH = sys.argv[1]


def connect(timeout=30, **options):
    return sqlite3.dbapi2.connect(PATH, timeout=timeout, **options)


@contextmanager
def locked(*statements):
    """Hold a lock until the block first yields."""
    holder = connect()
    for statement in statements:
        holder.execute(statement).fetchall()
    threading.Timer(0.01, holder.commit).start()
    yield
    assert not holder.in_transaction


def count():
    return connect().execute("SELECT count(*) FROM notes").fetchone()[0]


connect().executescript("CREATE TABLE notes (id INTEGER PRIMARY KEY, text)")
WRITER, READER = ["BEGIN IMMEDIATE"], ["BEGIN", "SELECT * FROM notes"]

with locked(*WRITER), connect() as connection:
    assert connection.executemany("INSERT INTO notes (text) VALUES (?)", iter(["a", "b"])).rowcount == 2
with locked(*READER), connect() as connection:  # the commit waits
    connection.execute("INSERT INTO notes (text) VALUES ('c')")
with locked(*READER):  # so does the last fetch
    connection = connect(isolation_level=None)
    connection.row_factory = sqlite3.Row
    cursor = connection.execute("INSERT INTO notes (text) VALUES ('d'), ('e'), ('f') RETURNING text")
    assert [row["text"] for row in [cursor.fetchone(), *cursor.fetchmany(), *cursor]] == ["d", "e", "f"]
with locked(*WRITER), connect(0.001) as connection:
    connection.execute("PRAGMA busy_timeout = 30000")
    connection.execute("DELETE FROM notes WHERE text = 'a'")
assert count() == 5

# With a lock that stays: the timeout, a time limit, and a wait that could only deadlock.
holder = connect()
holder.execute(*WRITER)
raises(sqlite3.OperationalError, lambda: connect(0.05).execute(*WRITER))
interrupt(lambda: connect().execute(*WRITER), when=lambda: True)


def fails_at_once():
    reader = connect(0.05)
    for statement in READER:
        reader.execute(statement).fetchall()
    (other := threading.Timer(0.02, lambda: None)).start()
    raises(sqlite3.OperationalError, lambda: reader.execute("DELETE FROM notes"))
    reader.close()
    return other.is_alive()


assert any(fails_at_once() for _ in range(20))  # a busy machine can make one attempt look like a wait
holder.rollback()

if "backlog" in sys.argv:

    def write(_):
        with connect(2) as connection:
            connection.execute("INSERT INTO notes (text) VALUES ('g')")
            time.sleep(0.05)

    concurrently(write, 100)
    assert count() == 105
