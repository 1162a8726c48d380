"""For programs in patched processes: finds out whether long work lets other green threads run, without timing it."""

from __future__ import annotations

# ``took`` prints which share of the processor time of a step was in the longest stretch without a turn for others.
STRETCHES = """
import contextlib, threading, time
turns = []
def others():
    while True:
        time.sleep(1e-4)
        turns.append(time.thread_time())
threading.Thread(target=others, daemon=True).start()

@contextlib.contextmanager
def took(step):
    began, turns[:] = time.process_time(), [time.thread_time()]
    yield
    turns.append(time.thread_time())
    print(step, max(later - sooner for sooner, later in zip(turns, turns[1:])) / (time.process_time() - began))
"""


def shares(said: str) -> dict[str, float]:
    return {step: float(share) for step, share in map(str.split, said.splitlines())}
