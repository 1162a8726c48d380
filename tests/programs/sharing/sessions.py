"""Tasks whose SQLAlchemy Sessions outlive a run. Only the first two share theirs between threads."""

import os
import threading

from search import app
from sqlalchemy import orm

session = orm.Session()
scoped = orm.scoped_session(orm.sessionmaker())
local = threading.local()


class Database:
    session = orm.Session()


def use(chosen):
    with chosen.begin():
        return os.getpid()


@app.task
def in_global():
    return use(session)


@app.task
def in_class():
    return use(Database.session)


@app.task
def in_scope():
    return use(scoped)


@app.task
def in_thread_local():
    if not hasattr(local, "session"):
        local.session = orm.Session()
    return use(local.session)
