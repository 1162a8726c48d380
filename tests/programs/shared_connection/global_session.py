import os
import time

from celery import Celery
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
make_session = sessionmaker(create_engine(os.environ["DATABASE"].replace("postgresql:", "postgresql+psycopg2:")))
session = make_session()
waiting = []


@app.task
def meets(count):
    """Return once ``count`` tasks have queried, and none has committed."""
    session.execute(text("SELECT pg_sleep(0.02)"))
    waiting.append(None)
    while len(waiting) < count:
        time.sleep(0.01)
    session.commit()
