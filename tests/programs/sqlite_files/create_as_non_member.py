import grp
import os
import pwd
import sys
from pathlib import Path
import greenworker.broker.sqlite.publisher
import greenworker.broker.sqlite.transport
import greenworker.errors
import tests.support.broker.queue_file
from greenworker.broker.sqlite.store import QueueStore

# Everything is imported as root, because the interpreter's folder may be readable only by root.
os.setgroups([])
os.setgid(int(sys.argv[3]))
os.setuid(int(sys.argv[2]))
QueueStore(Path(sys.argv[1]), create=True, file_group=sys.argv[4])
