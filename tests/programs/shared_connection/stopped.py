"""A project that keeps its connection or Session in a global, and commits after each task."""

import importlib
import os
import sys
import time
from pathlib import Path

import celery.signals
import sqlalchemy
from sqlalchemy import orm

import greenworker

DRIVER, DATABASE = os.environ["DRIVER"], os.environ["DATABASE"]
SQLALCHEMY = {"session": orm.Session, "core": sqlalchemy.Engine.connect}
app = greenworker.App("own") if os.environ["KIND"] == "app" else celery.Celery()
shared = {}


class Note(orm.declarative_base()):
    __tablename__ = "notes"
    number = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)


def database():
    if not shared and DRIVER in SQLALCHEMY:
        url = sqlalchemy.make_url(DATABASE).set(drivername="postgresql+psycopg2")
        shared["database"] = SQLALCHEMY[DRIVER](sqlalchemy.create_engine(url))
    elif not shared:
        options = {"check_same_thread": False} if DRIVER == "sqlite3" else {}
        shared["database"] = importlib.import_module(DRIVER).connect(DATABASE, **options)
    return shared["database"]


def execute(statement):
    if DRIVER in SQLALCHEMY:
        return database().execute(sqlalchemy.text(statement))
    cursor = database().cursor()
    cursor.execute(statement)
    return cursor


@celery.signals.task_postrun.connect
def commit(**kwargs):
    if os.environ["KIND"] == "signal":
        database().commit()


@app.task(name="tests.begin")
def begin(number, then):
    try:
        execute(f"INSERT INTO notes VALUES ({number})")
        if DRIVER == "session":
            database().add(Note(number=number))
        Path(f"inserted-{number}").touch()
        if then == "exit":
            sys.exit(1)
        if then == "query" and DRIVER != "sqlite3":
            execute("SELECT pg_sleep(600)")
        time.sleep(600)
    except Exception:
        database().rollback()
        raise


@app.task(name="tests.count")
def count(number):
    database().commit()
    (rows,) = execute(f"SELECT count(*) FROM notes WHERE number = {number}").fetchone()
    database().commit()
    return rows


@app.task(name="tests.pid")
def pid():
    return os.getpid()


@app.task(name="tests.write_pair", bind=True)
def write_pair(self, number):
    """Write two rows in one transaction. Every third task abandons its first attempt."""
    Path(f"started-{number}").touch()
    execute(f"INSERT INTO notes VALUES ({number})")
    database().add(Note(number=-number))
    time.sleep(0.01)
    if number % 3 == 0 and not self.request.retries:
        database().rollback()
        raise self.retry(countdown=0)
    database().commit()
