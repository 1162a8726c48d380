"""A Celery project. As a program, it is the web process."""

import os
from pathlib import Path

from celery import Celery

BROKER = os.environ.get("SHOP_BROKER", "redis://127.0.0.1:7391/1")
app = Celery("proj", broker=BROKER, backend=BROKER)


@app.task(name="add")
def add(x, y):
    return x + y


@app.task(name="variables")
def variables(*names):
    return [os.environ.get(name) for name in names]


@app.task(name="read")
def read(variable):
    """Return the text of the file that a variable names, and write to the runtime directory."""
    Path("/run/shop/scratch").touch()
    return Path(os.environ[variable]).read_text()


if __name__ == "__main__":
    print(add.delay(2, 3).get(timeout=30))
