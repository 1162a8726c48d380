"""A Celery project that schedules a chain and a group. No worker consumes its default queue."""

import os

from celery import Celery, chain, group

app = Celery("project", broker=os.environ["BROKER"])
app.conf.task_routes = {"say": {"queue": "words"}}


@app.task(name="say")
def say(*words):
    text = " ".join(words)
    print(f"said {text}.", flush=True)
    return text


app.add_periodic_task(1.0, chain(say.s("first"), say.s("second")), name="chain")
app.add_periodic_task(1.0, group(say.s("left"), say.s("right")), name="group")
