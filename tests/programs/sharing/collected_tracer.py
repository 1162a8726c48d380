"""A trace function runs out of events in a finalizer, which Python 3.11 may run just before it calls that function."""

import gc
import sys

from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.threads import ThreadFollower
from greenworker.watch.shared_state.tracers import ThreadTracer, Watch


class Garbage:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        pass


def make_garbage():
    while sys.gettrace() is not None:
        Garbage()


def follow_thread(events):
    follower = ThreadFollower()
    follower.calls_left = events
    follower.run_job(make_garbage)


def trace_run(events):
    ThreadTracer(Watch(ProjectCode(()), lambda: None), WatchedRun("task", 1, object, print, max_events=events))
    make_garbage()


for threshold in range(1, 8):
    gc.set_threshold(threshold)
    for events in range(1, 40):
        globals()[sys.argv[1]](events)
