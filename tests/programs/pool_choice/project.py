"""A Celery project with a thread of its own, which waits in a call that monkey-patching does not make cooperative."""

import os

if os.environ.get("PATCHES"):
    from gevent import monkey

    monkey.patch_all()

import json
import threading
from pathlib import Path

from celery import Celery

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
with Path("imports").open("a") as imports:
    imports.write("imported\n")
if os.environ.get("READS"):
    reading, writing = os.pipe()
    threading.Thread(target=os.read, args=(reading, 1), daemon=True).start()


@app.task(**json.loads(os.environ.get("OPTIONS", "{}")))
def where():
    return os.getpid()
