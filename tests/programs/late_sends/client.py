import atexit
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
    work.delay()
    if way == "daemon" and os.fork():
        os.wait()
        os._exit(0)
    os.closerange(3, 256)
    others = [open(f"{way}{number}", "w") for number in range(20)]  # they get the numbers of what was closed
    work.delay()
    for other in others:
        other.write("whole")
        other.close()
