import atexit
import gc
import os
import sys
import threading

from greenworker import App

app = App("late", broker=sys.argv[1], results="none")
work = app.signature("late.work")
way = sys.argv[2]


def after_main():
    threading.main_thread().join()
    work.delay()


if way == "atexit":
    atexit.register(work.delay)
elif way == "thread":
    threading.Thread(target=after_main).start()
else:
    gc.set_threshold(1, 1, 1)  # reorders the objects, so that the socket is finalized before its owner
    work.delay()
    if way == "daemon" and os.fork():
        os.wait()
        os._exit(0)
    os.closerange(3, 256)
    others = [open(f"{way}{number}", "w") for number in range(20)]  # they get the numbers of what was closed
    work.delay()
    gc.collect()
    for other in others:
        other.write("whole")
        other.close()
