"""Tasks that use a pool of SQLAlchemy. Each task's docstring has the place that it must report, if any."""

import asyncio
import os

from celery import Celery
from sqlalchemy import NullPool, create_engine, event, func, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import sessionmaker

app = Celery(fixups=())
engine = create_engine(os.environ["POSTGRESQL"].replace("postgresql:", "postgresql+psycopg:"))
async_engine = create_async_engine(engine.url, poolclass=NullPool)  # each run has its own event loop
Session = sessionmaker(engine)
TenantSession = sessionmaker(engine)


@event.listens_for(TenantSession, "after_begin")
def choose_schema(session, transaction, connection):
    connection.execute(text("SET search_path TO public"))


def work(factory=Session):
    with factory() as session:
        for _ in range(2):
            session.execute(text("SELECT 1"))
            session.commit()


@app.task
def lock_across_commits(n):
    """execute()"""
    with Session() as session:
        session.execute(select(func.pg_advisory_lock(n)))
        session.commit()
        assert session.scalar(select(func.pg_advisory_unlock(n)))


@app.task
def schema_from_another_connection(n):
    """execute()"""
    with engine.begin() as connection:
        connection.exec_driver_sql("SET search_path TO public")
    work()


@app.task
def lock_on_its_own_connection(n):
    with engine.connect() as connection:
        connection.execute(select(func.pg_advisory_lock(n)))
        connection.commit()
        work()
        connection.execute(select(func.pg_advisory_unlock(n)))
    work()


@app.task
def state_of_one_transaction(n):
    with Session.begin() as session:
        session.execute(select(func.pg_advisory_xact_lock(n)))
        session.execute(text("SET LOCAL statement_timeout = 60000"))
        session.execute(text("CREATE TEMP TABLE batch (id int) ON COMMIT DROP"))
    work()


@app.task
def schema_for_each_transaction(n):
    work(TenantSession)


@app.task
def temporary_table(n):
    """execute()"""
    with Session() as session:
        session.execute(text("CREATE TEMP TABLE IF NOT EXISTS batch_of_run (id int)"))
        session.commit()
        session.execute(text("DROP TABLE IF EXISTS batch_of_run"))
        session.commit()


@app.task
def lock_of_an_async_session(n):
    """execute()"""

    async def lock_and_unlock():
        async with AsyncSession(async_engine) as session:
            await session.execute(select(func.pg_advisory_lock(n)))
            await session.commit()
            await session.execute(select(func.pg_advisory_unlock(n)))

    asyncio.run(lock_and_unlock())
