"""Calls one function of the package in each kind of thread and process, and then dies of SIGKILL."""

import os
import signal
import sys

assert not {"coverage", "socket", "ssl", "threading"} & sys.modules.keys(), "imported before the patching"

from greenworker.green.patching import patch

patch(sys.argv[1])

import importlib
import threading
import time

from greenworker.base import resources
from tests.support.repository.coverage_recorder import wait_until_saved

backend = importlib.import_module(f"greenworker.green.{sys.argv[1]}").BACKEND

green = threading.Thread(target=resources.child_pids, args=(os.getpid(),))
green.start()
green.join()

results = []
backend.original("_thread", "start_new_thread")(lambda: results.append(resources.anonymous_bytes(os.getpid())), ())
while not results:
    time.sleep(0.01)

pid = os.fork()
if pid == 0:
    resources.default_memory_budget()
    os._exit(0)
os.waitpid(pid, 0)

for _ in range(5):  # long enough for a busy machine
    wait_until_saved()
os.kill(os.getpid(), signal.SIGKILL)
