"""A Django project whose tasks run programs, start processes and lock files. It needs no database."""

import fcntl
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import pexpect
import sh
import site_library
from celery import Celery, signals

os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
app = Celery("site", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
RLOCK = multiprocessing.RLock()
opened = {}
random.seed(1)


@signals.worker_process_init.connect
def open_lock_file(**kwargs):
    opened["file"] = Path("shared.lock").open("a")


def task(function):
    return app.task(name=f"tests.{function.__name__}")(function)


@task
def with_sh():
    return len(sh.cat(_in="x" * 300_000, _tty_out=False)), sh.sh("-c", "echo hi; exit 3", _ok_code=3)


@task
def with_pexpect():
    with pexpect.spawn("sh", ["-c", "read name; echo hello $name; exit 3"], encoding="utf-8", echo=False) as program:
        program.sendline("you")
        output = program.read()
    return output.strip(), program.exitstatus


@task
def with_timeout():
    began = time.monotonic()
    try:
        subprocess.run("echo begun; sleep 20; true", shell=True, capture_output=True, timeout=1, check=False)
    except subprocess.TimeoutExpired as exc:
        return exc.stdout.decode(), time.monotonic() - began < 15


for name in "billiard_pool", "multiprocessing_pool", "joblib_parallel":

    @app.task(name=f"tests.{name}")
    def in_library(name=name):
        return site_library.run(name)


@task
def terminate_at_once():
    """Do what a pool does that has finished before all of its processes have been scheduled."""
    if (pid := os.fork()) == 0:
        time.sleep(5)
        os._exit(0)
    os.kill(pid, signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def increment(path):
    count = int(Path(path).read_text())
    time.sleep(0.01)
    Path(path).write_text(str(count + 1))


@task
def count_under_lock(kind, path):
    if kind == "RLock":
        with RLOCK, RLOCK:
            increment(path)
    elif kind.startswith("shared "):
        lock = getattr(fcntl, kind.removeprefix("shared "))
        lock(opened["file"], fcntl.LOCK_EX)
        increment(path)
        lock(opened["file"], fcntl.LOCK_UN)
    else:
        with Path(f"{path}.lock").open("a") as file:  # closing it releases the lock
            getattr(fcntl, kind)(file, fcntl.LOCK_EX)
            increment(path)


@task
def lock_twice(path):
    """A process may lock a file that it has locked already."""
    with Path(path).open("a") as outer, Path(path).open("a") as inner:
        fcntl.lockf(outer, fcntl.LOCK_EX)
        fcntl.lockf(inner, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.lockf(inner, fcntl.LOCK_UN)
        other = f"import fcntl; fcntl.lockf(open({path!r}, 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        return subprocess.call([sys.executable, "-Sc", other])


@task
def wait_for_lock(kind, path):
    with Path(path).open("a") as file:
        getattr(fcntl, kind)(file, fcntl.LOCK_EX)
    return "locked"


@task
def draw():
    return random.random()
