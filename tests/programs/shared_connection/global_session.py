import os
import threading
import time

from celery import Celery
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
make_session = sessionmaker(create_engine(os.environ["DATABASE"].replace("postgresql:", "postgresql+psycopg2:")))
session = make_session()
scoped = scoped_session(make_session)
scoped()
waiting = []


@app.task
def meets(count):
    """Return once ``count`` tasks have queried, and none has committed."""
    session.execute(text("SELECT pg_sleep(0.02)"))
    waiting.append(None)
    while len(waiting) < count:
        time.sleep(0.01)
    session.commit()


@app.task
def queries():
    """Return whether other green threads have run during a query."""
    timer = threading.Timer(0.01, lambda: None)
    timer.start()
    scoped.execute(text("SELECT pg_sleep(0.1)"))
    return timer.finished.is_set()
