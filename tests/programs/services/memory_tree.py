import mmap
import os
from pathlib import Path

shared = b"x" * (100 << 20)
with Path("cached").open("w+b") as file:
    file.truncate(100 << 20)
    mapped = mmap.mmap(file.fileno(), 0)
mapped.find(b"x")
if not os.fork():
    os.fork()
    own = b"y" * (50 << 20)
    os.write(1, b".")
os.read(0, 1)
