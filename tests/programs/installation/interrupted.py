import os

import redis

from greenworker import App

app = App("interrupted")
client = redis.Redis.from_url(os.environ["REDIS"], decode_responses=True)


@app.task(time_limit=0.3)
def wait():
    client.blpop(["nothing"], timeout=5)
    return "unreachable"


@app.task
def echo():
    return redis.__version__, client.echo("mine")
