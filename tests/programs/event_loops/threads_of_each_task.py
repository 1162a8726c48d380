"""Tasks get threads and host lookups while others hold theirs, on loops of their own and on the shared one."""

import _thread
import asyncio
import socket
from functools import partial

from greenworker.green.aio.executor import SHARED_THREADS, NativeExecutor
from greenworker.green.backends import get_backend
from tests.programs.prefork_habits.common import run_tasks
from tests.support.patched import POOL
from tests.support.polling import wait_until

TASKS = 3 * SHARED_THREADS
gate = get_backend(POOL).original("_thread", "allocate_lock")()
inside = []


def hold_thread():
    inside.append(_thread.get_native_id())
    assert gate.acquire(timeout=20)
    gate.release()


def on_shared_loop(coroutine):
    return asyncio.get_event_loop().run_until_complete(coroutine)


def open_gate_for(count):
    try:
        wait_until(lambda: len(inside) == count, 10, "all calls have a thread", lambda: len(inside))
    finally:
        inside.clear()
        gate.release()


async def look_up_behind_own_calls():
    loop = asyncio.get_running_loop()
    calls = [loop.run_in_executor(None, hold_thread) for _ in range(TASKS)]
    try:
        async with asyncio.timeout(10):
            (address,) = await loop.getaddrinfo("127.0.0.1", 80, type=socket.SOCK_STREAM)
            assert address[-1] == ("127.0.0.1", 80)
            flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
            assert await loop.getnameinfo(("127.0.0.1", 80), flags) == socket.getnameinfo(("127.0.0.1", 80), flags)
            (error,) = await asyncio.gather(loop.getaddrinfo("127.0.0.1", "no-such-service"), return_exceptions=True)
            assert isinstance(error, socket.gaierror), error
    finally:
        gate.release()
    await asyncio.gather(*calls)
    inside.clear()


for run in asyncio.run, on_shared_loop:
    gate.acquire()
    run_tasks(*[partial(run, asyncio.to_thread(hold_thread)) for _ in range(TASKS)], partial(open_gate_for, TASKS))
    gate.acquire()
    run_tasks(partial(run, look_up_behind_own_calls()))

# Once the system refuses more threads, as under a container's limit, the calls wait for those that exist.
executor = NativeExecutor(get_backend(POOL))
start_thread = executor._start_thread
submitted = []


def start_only_two(*args):
    if executor._count == 2:
        raise RuntimeError("can't start new thread")
    start_thread(*args)


async def call_twice():
    calls = [executor.run(asyncio.get_running_loop(), hold_thread) for _ in range(2)]
    submitted.append(calls)
    await asyncio.gather(*calls)


def open_gate_after_all():
    wait_until(lambda: len(submitted) == 10)
    gate.release()


executor._start_thread = start_only_two
gate.acquire()
run_tasks(*[partial(asyncio.run, call_twice()) for _ in range(10)], open_gate_after_all)
assert len(inside) == 20
assert len(set(inside)) <= 2  # one thread may do it all before the other is scheduled
wait_until(lambda: not (executor._count or executor._queues), what="nothing is left")
