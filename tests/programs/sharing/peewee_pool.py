"""A task that borrows a connection from peewee's pool."""

import time

from celery import Celery
from playhouse.pool import PooledSqliteDatabase

app = Celery()
database = PooledSqliteDatabase("shop.sqlite3")


@app.task
def borrow(n):
    with database.connection_context():
        database.execute_sql("SELECT 1")
        time.sleep(0.001)
