"""Tasks that hand jobs to executors, some of which have to pickle them. None shares any state."""

import multiprocessing
from concurrent import futures

from celery import Celery

app = Celery(fixups=())
Interpreters = getattr(futures, "InterpreterPoolExecutor", futures.ThreadPoolExecutor)  # since Python 3.14


class OwnInterpreters(Interpreters):
    def submit(self, job, /, *args):
        return super().submit(job, *args)


class OwnProcesses(futures.ProcessPoolExecutor):
    def __init__(self, size):
        super().__init__(size, multiprocessing.get_context("fork"))


def use(executor):
    with executor:
        assert executor.submit(pow, 2, 3).result() == 8
        assert list(executor.map(abs, [-1])) == [1]


@app.task
def in_interpreters(n):
    use(Interpreters(1))


@app.task
def in_own_interpreters(n):
    use(OwnInterpreters(1))


@app.task
def in_processes(n):
    use(futures.ProcessPoolExecutor(1))


@app.task
def in_own_processes(n):
    use(OwnProcesses(1))
