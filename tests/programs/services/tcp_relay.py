"""A ProxyCommand for SSH. It connects its input and output to the given local port."""

import os
import select
import socket
import sys

with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as server:
    targets = {0: server.fileno(), server.fileno(): 1}
    while ready := select.select(targets, [], [], 60)[0]:
        data = os.read(ready[0], 4096)
        if not data:
            break
        os.write(targets[ready[0]], data)
