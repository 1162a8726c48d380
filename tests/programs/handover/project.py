import os
import socket
import time
from pathlib import Path

from celery import Celery, signals

app = Celery("project", broker=os.environ["BROKER"])
app.conf.worker_redirect_stdouts = False
READY = Path("ready")
listener = socket.socket(socket.AF_UNIX)


def say(text):
    print(f"{text} in {os.getpid()}\n", end="", flush=True)


@signals.worker_ready.connect
def ready(**kwargs):
    READY.touch()
    listener.bind(f"\0{Path.cwd()}")  # like a port, it is taken until this process exits
    say("bound")


@signals.worker_shutdown.connect
def shutdown(**kwargs):
    READY.unlink()


@app.task(name="hold")
def hold():
    say("holding")
    deadline = time.monotonic() + 90  # so that a failed test leaves no process behind
    while not Path("release").exists() and time.monotonic() < deadline:
        time.sleep(0.05)


@app.task(name="name", bind=True)
def name(self):
    say(f"ran as {self.request.hostname}")
