"""A project with a global Session, whose task calls a service that answers when the test lets it."""

import os
import time
from pathlib import Path

import celery
import sqlalchemy
from sqlalchemy import orm

app = celery.Celery()
url = sqlalchemy.make_url(os.environ["DATABASE"]).set(drivername="postgresql+psycopg2")
session = orm.Session(sqlalchemy.create_engine(url))


def call_slow_service():
    Path("called").touch()
    while not Path("answer").exists():
        time.sleep(0.01)


@app.task(name="tests.write")
def write(number, calls_service=False):
    with session.begin(), session.begin_nested():
        session.execute(sqlalchemy.text(f"INSERT INTO notes VALUES ({number})"))
    if calls_service:
        call_slow_service()
