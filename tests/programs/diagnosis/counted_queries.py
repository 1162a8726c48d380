"""A Celery project whose task makes four queries, with any version of SQLAlchemy."""

import os

from celery import Celery
from sqlalchemy import create_engine, func, text
from sqlalchemy.orm import Session

app = Celery("shop", broker=os.environ["BROKER"])
engine = create_engine(os.environ["DATABASE"])
engine.connect().close()


@app.task(name="shop.four")
def four():
    session = Session(engine)
    session.query(func.now()).all()
    session.query(func.now()).scalar()
    session.execute(text("SELECT 1"))
    session.connection().scalar(text("SELECT 1"))
    session.commit()
