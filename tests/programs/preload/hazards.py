"""Leaves one of each thing that forked processes cannot share."""

import asyncio
import socket
import sqlite3
import subprocess
import tempfile
import threading
import time


def refresh():
    time.sleep(600)


thread = threading.Thread(target=refresh, daemon=True)
thread.start()
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
loop = asyncio.new_event_loop()
database = sqlite3.connect("cache.db")
folder = tempfile.TemporaryDirectory()
helper = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
use = thread.is_alive
