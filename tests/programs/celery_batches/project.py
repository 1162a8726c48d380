import os
import time
from pathlib import Path

from celery import Celery, signals
from celery_batches import Batches

app = Celery("proj", broker=os.environ["BROKER"])
app.conf.update(worker_prefetch_multiplier=0, worker_concurrency=2)


def say(text):
    os.write(1, f"{text}\n".encode())


def numbers(requests):
    return sorted(request.args[0] for request in requests)


@signals.task_received.connect
def received(request, **kwargs):
    say(f"holding {request.args[0]}")


@app.task(base=Batches, flush_every=20, flush_interval=3600)
def by_count(requests):
    say(f"by_count {numbers(requests)}")


@app.task(base=Batches, flush_every=20, flush_interval=0.1)
def by_time(requests):
    say(f"by_time {numbers(requests)}")


@app.task(base=Batches, flush_every=2, flush_interval=3600, acks_late=True)
def slow(requests):
    say(f"slow started {numbers(requests)}")
    while not Path("go").exists():
        time.sleep(0.01)
    say("slow finished")


customer = None


@app.task(base=Batches, flush_every=1, flush_interval=3600)
def uses_global(requests):
    global customer
    [number] = numbers(requests)
    customer = number
    say(f"started {number} in {os.getpid()}")
    while not Path("go").exists():
        time.sleep(0.01)
    say(f"batch {number} read {customer}")


@app.task(base=Batches, flush_every=1, flush_interval=3600)
def crash(requests):
    os._exit(7)


@app.task
def plain(number):
    say(f"plain {number}")
