import pathlib
import sys
from greenworker.broker.sqlite.store import QueueStore

QueueStore(pathlib.Path(sys.argv[1]), create=True).close()
