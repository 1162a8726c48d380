"""Tasks that keep a database session or a client on ``self``, and reset it."""

import os
from contextlib import contextmanager
from pathlib import Path

from celery import Task
from project import app, meet, new_client, wait_for
from sqlalchemy import create_engine, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

engine = create_engine(os.environ["DATABASE"].replace("postgresql:", "postgresql+psycopg2:"))


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "private_rows"
    name: Mapped[str] = mapped_column(primary_key=True)


class DatabaseTask(Task):
    _session = None

    @property
    def session(self):
        if self._session is None:
            self._session = Session(engine)
        return self._session

    def after_return(self, *args):  # Celery does not call it for a retry
        if self._session is not None:
            self._session.close()
            self._session = None


@contextmanager
def in_turn(name, batch, step):
    """Take a step one run after another. SQLAlchemy would notice if they used a session at the same moment."""
    wait_for(*(f"{each}-{step}" for each in batch[: batch.index(name)]))
    yield
    meet(name, batch, step)


def insert(self, name, batch):
    """The first of the batch rolls back, and then the others commit."""
    if self.request.retries < self.max_retries:
        with in_turn(name, batch, "tried"):
            self.session.rollback()
        raise self.retry(countdown=0)
    with in_turn(name, batch, "inserted"):
        self.session.add(Row(name=name))
    with in_turn(name, batch, "ended"):
        if name == batch[0]:
            self.session.rollback()
        else:
            self.session.commit()


app.task(name="inserts", base=DatabaseTask, bind=True, max_retries=0)(insert)
app.task(name="inserts_on_retry", base=DatabaseTask, bind=True, max_retries=1)(insert)


@app.task(name="leaves_transaction", base=DatabaseTask, bind=True, after_return=lambda *_: None)
def leaves_transaction(self, name, batch):
    self.session.execute(text("SELECT 1"))
    meet(name, batch, "queried")


@app.task(name="checked_out")
def checked_out():
    return engine.pool.checkedout()


@app.task(name="reconnects", bind=True, is_connected=False, autoretry_for=(ConnectionError,))
def reconnects(self, name, batch):
    if not self.is_connected:
        self.is_connected = True
        self.connection = new_client()
        self.channel = self.connection
    if Path("outage").exists():
        self.is_connected = False
        self.connection = None
        raise ConnectionError
    meet(name, batch, "connected")
    assert self.channel == self.connection
    return self.connection
