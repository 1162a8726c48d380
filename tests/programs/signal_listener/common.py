import queue

from greenworker.green.backends import get_backend
from tests.support.patched import POOL

LIBRARY = get_backend(POOL)
acted = queue.Queue()
