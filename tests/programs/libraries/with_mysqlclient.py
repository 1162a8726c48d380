import sys

sys.path.append(sys.argv[1])
import MySQLdb
from MySQLdb.cursors import SSCursor

from tests.programs.libraries.common import concurrently, interrupt, raises, until


def connect(**options):
    return MySQLdb.connect(unix_socket=sys.argv[2], user="root", **options)


def query(statement, connection=None):
    with (connection or connect(autocommit=True)).cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def running(start):
    return query(f"SELECT count(*) FROM information_schema.processlist WHERE info LIKE '{start}%'")


query("DROP DATABASE IF EXISTS shop")
query("CREATE DATABASE shop")
query("CREATE TABLE shop.counter AS SELECT 0 AS n")


def add(_):
    """The holder of the row's lock commits only when all others wait for it."""
    with connect(database="shop") as connection:
        query("UPDATE counter SET n = n + 1", connection)
        if query("SELECT n FROM counter", connection) == 1:
            until(lambda: running("UPDATE") == 19)
        connection.commit()


concurrently(add, 20)
shared = connect()
assert concurrently(lambda number: query(f"SELECT {number}, SLEEP(0.001)", shared), 20) == list(range(20))
assert concurrently(lambda _: query("SELECT SLEEP(0.001)", shared) or shared.literal("a"), 20) == [b"'a'"] * 20
assert concurrently(lambda _: query("SELECT SLEEP(0.001)", shared) or shared.insert_id(), 20) == [0] * 20
raises(MySQLdb.ProgrammingError, lambda: query("NONSENSE", shared))

interrupt(lambda: query("SELECT SLEEP(600)", shared), when=lambda: running("SELECT SLEEP"))
assert not running("SELECT SLEEP")
with shared.cursor(SSCursor) as cursor:
    cursor.executemany("INSERT INTO shop.counter VALUES (%s)", [(1,), (2,)])
    cursor.execute("SELECT n FROM shop.counter")
    assert sorted(cursor.fetchall()) == [(1,), (2,), (20,)]
