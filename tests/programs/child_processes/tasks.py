import concurrent.futures
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

from greenworker import App

app = App("shop")


def double(x):
    return 2 * x


def put(queue, lock, x):
    with lock:
        queue.put(x)


def nap(folder):
    (Path(folder) / str(os.getpid())).touch()
    time.sleep(60)


@app.task(name="shop.pool")
def pool(method):
    with multiprocessing.get_context(method).Pool(2) as pool:
        return pool.map(double, range(4)), pool.map(len, [b"x" * 300_000] * 4)  # more than fits into a pipe


@app.task(name="shop.executor")
def executor():
    with concurrent.futures.ProcessPoolExecutor(2) as executor:
        return list(executor.map(double, range(4)))


@app.task(name="shop.process")
def process():
    queue, lock = multiprocessing.Queue(), multiprocessing.Lock()
    lock.acquire()
    child = multiprocessing.Process(target=put, args=(queue, lock, 7))
    child.start()
    time.sleep(0.1)
    lock.release()
    got = queue.get()
    child.join()
    killed = multiprocessing.Process(target=time.sleep, args=(60,))
    killed.start()
    killed.terminate()
    killed.join()
    return got, child.exitcode, killed.exitcode


@app.task(name="shop.manager")
def manager():
    with multiprocessing.Manager() as manager:
        queue, lock = manager.Queue(maxsize=5), manager.Lock()
        assert list(manager.dict(a=1)) == ["a"]
        child = multiprocessing.Process(target=put, args=(queue, lock, 7))
        child.start()
        child.join()
        return queue.get()


@app.task(name="shop.fork")
def fork():
    child = os.fork()
    if not child:
        time.sleep(0.5)  # in which no greenlet of the worker may run here
        sys.exit(3)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@app.task(name="shop.forked_and_returns")
def forked_and_returns():
    child = os.fork()
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) if child else "the child's"


@app.task(name="shop.fork_and_terminate")
def fork_and_terminate():
    codes = set()
    for _ in range(5):
        child = os.fork()
        if not child:
            time.sleep(5)
            os._exit(0)
        os.kill(child, signal.SIGTERM)  # before the child has reset the worker's signal handlers
        codes.add(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return sorted(codes)


@app.task(name="shop.start_method")
def start_method():
    return multiprocessing.get_start_method()


@app.task(name="shop.shell")
def shell():
    return os.waitstatus_to_exitcode(os.system("sleep 1.5; exit 3")), os.popen("echo hello").read()


@app.task(name="shop.naps")
def naps(folder):
    with multiprocessing.Pool(2) as pool:
        pool.map(nap, [folder] * 2)
