import pathlib
import sys
from greenworker.broker.sqlite.store import QueueStore, StoreOptions

QueueStore(pathlib.Path(sys.argv[1]), StoreOptions(create=True)).close()
