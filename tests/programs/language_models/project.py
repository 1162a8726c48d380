"""The app for the modules beside this one, each of which uses a library as its manual shows."""

import functools
import os
import time

from celery import Celery

URL = os.environ["OPENAI_BASE_URL"]
MODEL = "gpt-4o-mini"

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def task(body):
    """Register a task that also returns where and when it ran."""

    @app.task
    @functools.wraps(body)
    def timed(prompt):
        began = time.monotonic()
        answer = body(prompt)
        return {"answer": answer, "pid": os.getpid(), "began": began, "ended": time.monotonic()}

    return timed


def look_up(text: str) -> str:
    """Look up a text. This is a tool that waits, which the libraries call in a thread."""
    time.sleep(float(text.split()[-2]))
    return text
