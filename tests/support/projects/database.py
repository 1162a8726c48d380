"""Tasks that use a database the way Django and SQLAlchemy users do, without opening or closing connections."""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Any

import django
import sqlalchemy
from django.conf import settings as django_settings
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from greenworker import App

PORT = int(os.environ["DATABASE_PORT"])
POOL_TIMEOUT = float(os.environ["POOL_TIMEOUT"])  # seconds that a task waits for a connection
CONNECTIONS = 10
DJANGO_POOL = {"min_size": 0, "max_size": CONNECTIONS, "timeout": POOL_TIMEOUT}
MEETING = threading.Barrier(int(os.environ["TOGETHER"]))
MEETING_TIMEOUT = 30.0

django_settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "shop",
            "USER": "shop",
            "HOST": "127.0.0.1",
            "PORT": PORT,
            "OPTIONS": {} if "NO_DJANGO_POOL" in os.environ else {"pool": DJANGO_POOL},
        }
    },
    USE_TZ=True,
)
django.setup()

from django.db import connection, models, transaction


class Order(models.Model):
    """A row of the table ``orders``."""

    number = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "orders"


engine = sqlalchemy.create_engine(
    f"postgresql+psycopg://shop@127.0.0.1:{PORT}/shop",
    pool_size=CONNECTIONS,
    max_overflow=0,
    pool_timeout=POOL_TIMEOUT,
)
Session = orm.scoped_session(orm.sessionmaker(engine))
async_engine = create_async_engine(engine.url, pool_size=CONNECTIONS, max_overflow=0, pool_timeout=POOL_TIMEOUT)
AsyncSession = async_scoped_session(async_sessionmaker(async_engine), scopefunc=asyncio.current_task)


class Base(orm.DeclarativeBase):
    """The base of the mapped classes."""


class MappedOrder(Base):
    """The ``orders`` table, mapped by SQLAlchemy."""

    __tablename__ = "orders"

    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    number: orm.Mapped[int]


app = App("database")


@app.task(name="database.django")
def with_django(number: int) -> int:
    MEETING.wait(MEETING_TIMEOUT)  # make all tasks run concurrently
    Order.objects.create(number=number)
    return Order.objects.filter(number=number).count()


@app.task(name="database.sqlalchemy")
def with_sqlalchemy(number: int) -> int:
    MEETING.wait(MEETING_TIMEOUT)
    Session.add(MappedOrder(number=number))
    Session.commit()
    return Session.query(MappedOrder).filter_by(number=number).count()


@app.task(name="database.async_django")
async def with_async_django(number: int) -> int:
    MEETING.wait(MEETING_TIMEOUT)
    await Order.objects.acreate(number=number)
    return await Order.objects.filter(number=number).acount()


@app.task(name="database.async_sqlalchemy")
async def with_async_sqlalchemy(number: int) -> int:
    MEETING.wait(MEETING_TIMEOUT)
    AsyncSession.add(MappedOrder(number=number))
    await AsyncSession.commit()
    found = await AsyncSession.execute(sqlalchemy.select(MappedOrder).filter_by(number=number))
    return len(found.all())


@app.task(name="database.sync_session")
async def with_sync_session(number: int) -> int:
    """Use the synchronous session from a coroutine."""
    return with_sqlalchemy.run(number)


@app.task(name="database.async_ends", bind=True, max_retries=0)
async def async_ends(self: Any, kind: str, how: str) -> None:
    """The async version of ``ends``."""
    if kind == "async_django":
        await Order.objects.acount()
    elif kind == "async_sqlalchemy":
        AsyncSession.add(MappedOrder(number=-1))
        await AsyncSession.flush()
    else:
        Session.add(MappedOrder(number=-1))
    if how == "sleeps" and kind == "async_sqlalchemy":
        await AsyncSession.execute(sqlalchemy.text("SELECT pg_sleep(30)"))
    elif how == "sleeps":
        await asyncio.sleep(30)
    else:
        ends.run("", how)


@app.task(name="database.ends", bind=True, max_retries=0)
def ends(self: Any, kind: str, how: str) -> None:
    """Use a connection inside a transaction, then finish in the way that ``how`` names."""
    if kind == "django":
        Order.objects.count()
        transaction.atomic().__enter__()  # like a generator that is never exhausted
        Order.objects.create(number=-1)
    elif kind == "sqlalchemy":
        Session.add(MappedOrder(number=-1))
        Session.flush()
    if how == "fails":
        raise ValueError("on purpose")
    if how == "exits":
        raise SystemExit("on purpose")
    if how == "retries":
        raise self.retry(countdown=0)
    if how == "sleeps":  # until its time limit
        if kind == "django":
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_sleep(30)")
        else:
            Session.execute(sqlalchemy.text("SELECT pg_sleep(30)"))


KEPT_SESSIONS: list[object] = []


@app.task(name="database.keeps_session")
def keeps_session(number: int) -> int:
    KEPT_SESSIONS.append(Session())
    return with_sqlalchemy.run(number)
