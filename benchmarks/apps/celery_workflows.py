"""A Celery project for the gevent pool, whose task runs a workflow in threads and records each step with SQLAlchemy.

A task makes a hundred queries, and polls for its threads' events, so it switches very often.
"""

from __future__ import annotations

import json
import os
import queue
import threading
import time
from typing import Any

from celery import Celery
from psycogreen.gevent import patch_psycopg
from sqlalchemy import create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.work import BROKER, RESULTS, tally

THREADS = 2
STEPS = 20  # of five queries each
ROUNDS_OF_COMPUTING = 16  # in each step
CALL_SECONDS = 0.005  # for which a step waits, as if for a service
POLL_INTERVAL = 0.001
QUEUE_TIMEOUT = 0.1
DOCUMENT = {f"field {number}": [number, str(number), {"value": number / 7}] for number in range(100)}

patch_psycopg()
app = Celery("bench", broker=BROKER, backend=RESULTS)
app.conf.task_ignore_result = True
engine = create_engine(
    f"postgresql+psycopg2://shop@127.0.0.1:{os.environ['BENCH_DATABASE_PORT']}/shop", pool_size=30, max_overflow=10
)


class Base(DeclarativeBase):
    pass


class Webhook(Base):
    __tablename__ = "shop_webhook"

    id: Mapped[int] = mapped_column(primary_key=True)
    url: Mapped[str]
    status: Mapped[int | None]


@app.task(name="workflow")  # type: ignore[untyped-decorator]
def workflow(pk: int) -> None:
    tally.begin()
    steps: queue.Queue[int | None] = queue.Queue()
    events: list[int] = []
    threads = [threading.Thread(target=run_steps, args=(pk, steps, events)) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    for step in range(STEPS):
        steps.put(step)
        while not events:
            time.sleep(POLL_INTERVAL)
        record(pk, events.pop())
    for _ in threads:
        steps.put(None)
    for thread in threads:
        thread.join()
    tally.end()


def run_steps(pk: int, steps: queue.Queue[int | None], events: list[int]) -> None:
    while True:
        try:
            step = steps.get(timeout=QUEUE_TIMEOUT)
        except queue.Empty:
            continue
        if step is None:
            return
        with Session(engine) as session:
            session.get_one(Webhook, pk)
            session.scalars(select(Webhook).where(Webhook.id > pk).order_by(Webhook.id).limit(5)).all()
            session.scalar(select(Webhook.url).where(Webhook.id == pk))
        compute()
        time.sleep(CALL_SECONDS)
        events.append(step)


def compute() -> Any:
    document = DOCUMENT
    for _ in range(ROUNDS_OF_COMPUTING):
        document = json.loads(json.dumps(document))
    return document


def record(pk: int, step: int) -> None:
    with Session(engine) as session, session.begin():
        session.get_one(Webhook, pk).status = step
