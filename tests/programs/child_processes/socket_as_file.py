"""Fork a process that uses an inherited socket as a file, as Airflow does, and print how many bytes arrive."""

from greenworker.green.patching import patch

patch("gevent")

import os
import socket
import sys

SIZE = 5_000_000  # more than the socket can buffer

ours, theirs = socket.socketpair()
if os.fork() == 0:
    try:
        if sys.argv[1] == "dup2":
            os.dup2(theirs.fileno(), 1)
            os.execvp("head", ["head", "-c", str(SIZE), "/dev/zero"])
        os.fdopen(theirs.fileno(), "wb", buffering=0).write(bytes(SIZE))
    finally:
        os._exit(0)
theirs.close()
print(len(ours.makefile("rb").read()))
