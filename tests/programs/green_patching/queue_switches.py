import queue
import threading

import greenlet

switches = []
items, permits, condition = queue.LifoQueue(), threading.Semaphore(), threading.Condition(threading.Lock())
greenlet.settrace(lambda event, pair: switches.append(event))
items.put(1)
items.get()
with permits, condition:
    condition.notify()
greenlet.settrace(None)
print(len(switches), "switches")
try:
    condition.notify()
except RuntimeError as exc:
    print(exc)
