"""A Celery project whose task makes many short transactions, with SQLAlchemy and psycopg2."""

from __future__ import annotations

import os

from celery import Celery
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from benchmarks.work import BROKER, RESULTS, tally

TRANSACTIONS = 20

app = Celery("bench", broker=BROKER, backend=RESULTS)
engine = create_engine(f"postgresql+psycopg2://shop@127.0.0.1:{os.environ['BENCH_DATABASE_PORT']}/shop")


@app.task(name="transactions")  # type: ignore[untyped-decorator]
def transactions(pk: int) -> None:
    for status in range(TRANSACTIONS):
        with Session(engine) as session, session.begin():
            session.execute(text("UPDATE shop_webhook SET status = :s WHERE id = :pk"), {"s": status, "pk": pk})
    tally.end()
