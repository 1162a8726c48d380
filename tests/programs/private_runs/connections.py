"""Tasks that keep a database connection in a thread-local."""

import importlib
import os
import threading

from project import app, meet, new_client

local = threading.local()


def keeps_connection(name, batch, driver):
    if not hasattr(local, driver):
        connection = importlib.import_module(driver).connect(os.environ["DATABASE"], application_name=batch[0])
        setattr(local, driver, connection)
    getattr(local, driver).cursor().execute("SELECT 1")
    getattr(local, driver).commit()
    meet(name, batch, "queried")


def closes_connection(name, batch, driver):
    if not hasattr(local, "client"):
        local.client = new_client()
    local.closed = importlib.import_module(driver).connect(os.environ["DATABASE"])
    local.closed.close()
    meet(name, batch, "queried")
    return local.client


for number in range(6):  # the runs of one name would exceed the baseline only once its limit has grown
    app.task(name=f"keeps_connection_{number}")(keeps_connection)
    app.task(name=f"closes_connection_{number}")(closes_connection)
