"""A project with a global Session, whose task goes on using an object after a commit."""

import os
import time
from pathlib import Path

import celery
import sqlalchemy
from sqlalchemy import orm

app = celery.Celery()
url = sqlalchemy.make_url(os.environ["DATABASE"]).set(drivername="postgresql+psycopg2")
session = orm.Session(sqlalchemy.create_engine(url))


class Note(orm.declarative_base()):
    __tablename__ = "notes"
    number = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)


def wait_for_other_task(number):
    Path(f"waiting-{number}").touch()
    while not Path(f"clearing-{number}").exists():
        time.sleep(0.01)


@app.task(name="tests.write")
def write(number, in_block):
    note = Note(number=-number)
    if in_block:
        with session.begin():
            session.add(note)
    else:
        session.add(note)
        session.commit()
    wait_for_other_task(number)
    note.number = number
    session.commit()


@app.task(name="tests.clear")
def clear(number, method):
    Path(f"clearing-{number}").touch()
    getattr(session, method)()
