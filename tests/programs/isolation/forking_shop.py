"""More tasks for ``shop.py``, which start processes. Each returns the id of the process that ran it."""

import os
import pty
import subprocess
from multiprocessing import Pool

import pool_library
from shop import task


@task
def fork(self, really=True):
    if really:
        os.waitpid(os.fork() or os._exit(0), 0)
    return os.getpid()


@task
def open_terminal(self):
    for descriptor in pty.openpty():
        os.close(descriptor)
    return os.getpid()


@task
def run_programs(self):
    subprocess.run(["true"], check=True, preexec_fn=os.getpid)  # which makes it fork
    os.system("true")
    return os.getpid()


@task
def visible_pool(self):
    with Pool(1) as pool:
        pool.map(abs, [1])
    return os.getpid()


@task
def hidden_pool(self):
    pool_library.run()
    return os.getpid()
