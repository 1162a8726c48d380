"""Adds a task that asks for a green thread in its code."""

import os

from proj import app


@app.task(name="proj.green", isolation="green")
def green():
    return os.getpid()
