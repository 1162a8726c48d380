"""Adds to the Celery project ``shop`` what relies on prefork. Its worker has a controlling terminal."""

import fcntl
import multiprocessing.util
import os
import signal
import subprocess
import sys
import termios
import time
from pathlib import Path

import billiard
from celery import bootsteps, signals
from shop import app, begin, note, task, wait_for_file

flags = set()
terminal = os.openpty()[1]
fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
os.dup2(terminal, 0)


class Flag(bootsteps.StartStopStep):
    def __init__(self, parent, **options):
        flags.add(f"{type(self).__name__} built")

    def create(self, parent):
        flags.add(f"{type(self).__name__} created")


app.steps["worker"].add(type("WorkerStep", (Flag,), {}))
app.steps["consumer"].add(type("ConsumerStep", (Flag,), {}))


@signals.worker_process_init.connect
def process_init(**kwargs):
    signal.signal(signal.SIGTERM, lambda signum, frame: None)  # prefork never calls this
    index = billiard.current_process().index
    note(event="holds", index=index, pid=os.getpid())
    multiprocessing.util.Finalize(None, release, [index], exitpriority=0)
    if Path("slow-start").exists():
        time.sleep(float(Path("slow-start").read_text() or 600))


def release(index):
    time.sleep(0.2)  # long enough for a successor to start, if it did not wait
    note(event="released", index=index, pid=os.getpid())


@task(isolation="process")
def read_flags(self):
    return sorted(flags)


@task(isolation="process")
def identify(self, gate):
    begin(self)
    wait_for_file(gate)
    return [billiard.current_process().index, billiard.current_process().name, multiprocessing.current_process().name]


@task(isolation="process")
def use_terminal(self):
    """Change the terminal's mode, as ffmpeg does."""
    subprocess.run("stty -echo; stty -echo < /dev/tty", shell=True, check=False)
    return "done"


def catch_exit(self):
    try:
        begin(self)
        time.sleep(600)
    except SystemExit as exc:
        note(event="exit", id=self.request.id, code=exc.code)
        raise


for isolation in "green", "process":
    app.task(name=f"tests.catch_exit_{isolation}", bind=True, isolation=isolation)(catch_exit)


@signals.task_revoked.connect
def on_revoked(request, terminated, **kwargs):
    note(event="revoked", id=f"revoked-{request.id}", terminated=terminated)


@app.task(name="tests.ignore_sigterm", bind=True)
def ignore_sigterm(self, gate):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    begin(self)
    wait_for_file(gate)
    time.sleep(1.5)  # longer than a terminated task gets without a handler
    return "finished"


@app.task(name="tests.handle_sigterm", bind=True)
def handle_sigterm(self, reaction):
    def handle(signum, frame):
        flags.add(self.request.id)
        note(event="handled", id=self.request.id, signum=signum)
        if reaction == "exit":
            sys.exit(1)
        if reaction == "raise":
            raise RuntimeError("cancelled")

    previous = signal.signal(signal.SIGTERM, handle)
    try:
        begin(self)
        while reaction == "ignore" or self.request.id not in flags:
            time.sleep(0.01)
    finally:
        signal.signal(signal.SIGTERM, previous)
        time.sleep(1.5)  # longer than a terminated task gets without a handler
        note(event="cleaned up", id=self.request.id)
