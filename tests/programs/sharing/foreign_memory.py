"""Keeps objects over memory that is gone, so that reading any of them would crash the process."""

import ctypes
import mmap
import time
from multiprocessing.shared_memory import SharedMemory

import numpy
from celery import Celery

app = Celery(fixups=())
SIZE = 64 * 1024 * 1024  # so large that no later allocation fills the gap

memory = SharedMemory(create=True, size=SIZE)
over_shared_memory = numpy.ndarray(SIZE, dtype="uint8", buffer=memory.buf)
part_of_it = over_shared_memory[10:]
records = over_shared_memory.view([("first", "uint8"), ("second", "uint8")])
record = records[0]
over_address = (ctypes.c_char * SIZE).from_address(over_shared_memory.ctypes.data)
pointer = ctypes.cast(over_address, ctypes.c_char_p)
over_ctypes = numpy.frombuffer(over_address, dtype="uint8")
view = memoryview(over_address)
memory.close()
memory.unlink()

closed_map = mmap.mmap(-1, SIZE)
closed_map.close()

resized = numpy.zeros(SIZE, dtype="uint8")
view_of_old_memory = resized[SIZE // 2 :]
resized.resize(1, refcheck=False)

features = numpy.zeros(3)
matrix = numpy.zeros(6).reshape(2, 3)


@app.task
def unrelated(n):
    time.sleep(0.001)


@app.task
def own_array(n):
    """foreign_memory.features"""
    features[0] = n


@app.task
def view_of_an_own_array(n):
    """foreign_memory.matrix"""
    matrix[0, 0] = n
