"""LoopWaiter under gevent, eventlet, plain threads and kombu's Hub: what ends a wait, and what it says."""

from __future__ import annotations

import pytest

from tests.support.greenproc import POOLS, run_patched

SETUP = """
import os, socket, threading, time
from greenworker.green.backends import library
from tests.support.pool_scenes import until
LIB = library(POOL)
waiter = LIB.make_waiter()
near, far = socket.socketpair()
near.setblocking(False)
fd = near.fileno()
start_native = LIB.original("_thread", "start_new_thread")
native_sleep = LIB.original("time", "sleep")
def timed(call):
    began = time.monotonic(); result = call(); return result, time.monotonic() - began
"""

HUB = """
from kombu.asynchronous import Hub
from greenworker.worker.hub import KombuWaiter
hub = Hub()
waiter = KombuWaiter(hub)
"""

pytestmark = pytest.mark.parametrize("pool", [*POOLS, "hub"])


def waiter_scene(pool: str, scene: str) -> None:
    setup = SETUP + HUB if pool == "hub" else SETUP
    assert run_patched("threads" if pool == "hub" else pool, setup + scene + "\nprint('passed')").endswith("passed\n")


def test_a_readable_socket_ends_the_wait_and_a_timeout_says_false(pool: str) -> None:
    waiter_scene(
        pool,
        """
assert waiter.wait(fd, 0.0) is False
result, took = timed(lambda: waiter.wait(fd, 0.2))
assert result is False and 0.15 < took < 1.0, took
far.send(b"x")
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is True and took < 1.0, took
near.recv(10)
threading.Timer(0.1, lambda: far.send(b"y")).start()
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is True and took < 5.0, took
near.recv(10)
far.close()
assert waiter.wait(fd, 10.0) is True   # the end of the stream is the reader's to find out
""",
    )


def test_a_ring_ends_the_wait_whoever_rings_and_whenever(pool: str) -> None:
    waiter_scene(
        pool,
        """
waiter.ring()
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is False and took < 1.0, took
assert timed(lambda: waiter.wait(fd, 0.2))[1] > 0.15        # one ring ends one wait
threading.Timer(0.1, waiter.ring).start()                   # while it waits, from a green thread (or a thread)
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is False and took < 5.0, took
def from_native():
    native_sleep(0.1); waiter.ring()
start_native(from_native, ())                               # while it waits, from a native thread
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is False and took < 5.0, took
rung = []
def before_wait():
    waiter.ring(); rung.append(True)
start_native(before_wait, ())                               # while nobody waits, and the hub turns
until(lambda: rung)
time.sleep(0.05)
assert timed(lambda: waiter.wait(fd, 10.0))[1] < 5.0
""",
    )


def test_waits_that_were_ended_early_do_not_shorten_the_next_one(pool: str) -> None:
    waiter_scene(
        pool,
        """
for _ in range(20):
    threading.Timer(0.02, waiter.ring).start()
    waiter.wait(fd, 0.3)
assert timed(lambda: waiter.wait(fd, 0.3))[1] > 0.25
""",
    )


def test_a_loop_that_is_rung_all_the_time_still_learns_of_its_socket_and_lets_others_run(pool: str) -> None:
    waiter_scene(
        pool,
        """
turns = []
def neighbour():
    while len(turns) < 20:
        turns.append(True); time.sleep(0)
threading.Thread(target=neighbour, daemon=True).start()
far.send(b"x")
heard, waits = False, 0
while not (heard and len(turns) == 20):
    waiter.ring()
    heard = waiter.wait(fd, 5.0) or heard
    waits += 1
    assert waits < 100_000, (heard, len(turns))
""",
    )


def test_giving_way_lets_others_run_and_takes_their_rings(pool: str) -> None:
    if pool in {"threads", "hub"}:
        pytest.skip("threads take turns by themselves")
    waiter_scene(
        pool,
        """
runner, order = LIB.make_runner(), []
def body(_, handle):
    order.append("slot"); waiter.ring()
runner.spawn(body, None, None)
waiter.give_way()
order.append("loop")
assert order == ["slot", "loop"]
for _ in range(3):
    assert timed(lambda: waiter.wait(fd, 0.1))[1] > 0.08      # the ring was seen to
waiter.ring()
assert timed(lambda: waiter.wait(fd, 10.0))[1] < 5.0          # the next one counts again
""",
    )


def test_no_ring_is_lost_between_native_threads_and_the_loop(pool: str) -> None:
    waiter_scene(
        pool,
        """
from collections import deque
outbox, TOTAL, taken = deque(), 3000, 0
def produce():
    for number in range(TOTAL):
        outbox.append(number); waiter.ring()
        if number % 50 == 0: native_sleep(0.001)
start_native(produce, ())
while taken < TOTAL:
    while outbox: outbox.popleft(); taken += 1
    if taken % 3 == 0:
        waiter.give_way()                     # after which the loop looks for work, as after a wait
        while outbox: outbox.popleft(); taken += 1
    if taken < TOTAL:
        _, took = timed(lambda: waiter.wait(fd, 5.0))
        assert took < 4.0, f"a ring was lost at {taken}"
""",
    )


def test_another_socket_with_the_same_number_is_heard_after_one_timeout_at_most(pool: str) -> None:
    waiter_scene(
        pool,
        """
far.send(b"x")
assert waiter.wait(fd, 10.0) is True
near.close(); far.close()
again, other = socket.socketpair()      # without a turn of the hub in between
assert fd in (again.fileno(), other.fileno())
sender = other if again.fileno() == fd else again
threading.Timer(0.01, lambda: sender.send(b"x")).start()
assert waiter.wait(fd, 0.2) or waiter.wait(fd, 0.2)
""",
    )


def test_close_is_harmless_twice_and_rings_after_it_too(pool: str) -> None:
    waiter_scene(
        pool,
        """
waiter.wait(fd, 0.01)
waiter.close(); waiter.close(); waiter.ring()
done = []
start_native(lambda: (waiter.ring(), done.append(True)), ())
until(lambda: done)
""",
    )


def test_an_exception_thrown_into_the_wait_leaves_the_waiter_usable(pool: str) -> None:
    if pool in {"threads", "hub"}:
        pytest.skip("nothing can be thrown into a thread")
    waiter_scene(
        pool,
        """
class Interrupt(BaseException): pass
runner, outcome = LIB.make_runner(), []
def body(_, handle):
    outcome.append(handle)
    try: waiter.wait(fd, 10.0)
    except Interrupt: outcome.append("interrupted")
    far.send(b"x")
    outcome.append(waiter.wait(fd, 5.0))
runner.spawn(body, None, None)
until(lambda: outcome)
outcome[0].throw(Interrupt(), lambda: True)
until(lambda: len(outcome) == 3)
assert outcome[1:] == ["interrupted", True], outcome
""",
    )


def test_each_wait_has_its_whole_time_whatever_ended_the_ones_before(pool: str) -> None:
    waiter_scene(
        pool,
        """
for _ in range(3):
    assert timed(lambda: waiter.wait(fd, 0.1))[1] > 0.08      # run out
for _ in range(20):
    waiter.ring(); waiter.wait(fd, 0.1)                       # broken off
time.sleep(0.2)
assert timed(lambda: waiter.wait(fd, 0.1))[1] > 0.08
""",
    )


def test_the_hub_serves_others_while_the_loop_waits_and_when_it_never_does(pool: str) -> None:
    if pool != "hub":
        pytest.skip("there is no hub")
    waiter_scene(
        pool,
        """
called, heard = [], []
beside, beyond = socket.socketpair()
hub.add_reader(beside, lambda: heard.append(beside.recv(10)))
hub.call_repeatedly(0.01, called.append, True)
beyond.send(b"x")
assert timed(lambda: waiter.wait(fd, 0.2))[1] < 0.9
assert heard == [b"x"] and called, (heard, called)
before = len(called)
while len(called) < before + 5:  # a loop that is always busy only gives way
    waiter.give_way()
assert waiter.wait(fd, 0.0) is False
""",
    )


def test_timers_have_their_turn_while_each_turn_of_the_loop_is_long(pool: str) -> None:
    """gevent looks at its timers only after a hundred rounds of callbacks."""
    waiter_scene(
        pool,
        """
fired = threading.Event()
def later():
    time.sleep(0.001)
    fired.set()
threading.Thread(target=later).start()
turns = 0
while not fired.is_set() and turns < 50:
    turns += 1
    began = time.monotonic()
    while time.monotonic() - began < 0.01:
        pass
    waiter.give_way()
assert turns < 20, turns
""",
    )
