import grp
import os
import pwd
import sys
from pathlib import Path
import greenworker.broker.sqlite.publisher
import greenworker.broker.sqlite.transport
import greenworker.errors
from tests.support.broker.queue_file import outgoing, publish

# Everything is imported as root, because the interpreter's folder may be readable only by root.
os.setgroups([])
os.setgid(int(sys.argv[3]))
os.setuid(int(sys.argv[2]))
publish(Path(sys.argv[1]), outgoing("from another user"))
