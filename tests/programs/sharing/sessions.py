"""Tasks whose SQLAlchemy Sessions outlive a run. Each task's docstring has the place that it must report, if any."""

import threading

from celery import Celery
from sqlalchemy import orm

app = Celery(fixups=())
session = orm.Session()
scoped = orm.scoped_session(orm.sessionmaker())
local = threading.local()


class Database:
    session = orm.Session()


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def use(chosen):
    with chosen.begin():
        pass


@app.task
def in_global(n):
    """sessions.session"""
    use(session)


@app.task
def in_class(n):
    """sessions.Database.session"""
    use(Database.session)


@app.task
def that_only_adds(n):
    """sessions.session"""
    session.add(Order(id=n))


@app.task
def in_scope(n):
    use(scoped)


@app.task
def in_thread_local(n):
    if not hasattr(local, "session"):
        local.session = orm.Session()
    use(local.session)
