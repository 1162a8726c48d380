import queue

from greenworker.green.backends import library
from tests.support.patched import POOL

LIBRARY = library(POOL)
acted = queue.Queue()
