import logging
import os
import sys

from greenworker.green.backends import get_backend
from greenworker.green.stacks import log_without_locks
from tests.support.patched import POOL

logging.basicConfig()
reading, writing = os.pipe()
if sys.argv[1] == "gone":
    os.close(reading)
os.dup2(writing, 2)
poll = get_backend(POOL).original("select", "poll")
log_without_locks(poll, logging.getLogger(), logging.ERROR, "nobody reads this" * 100_000)
print("it goes on", flush=True)
