import threading
import time

thread = threading.Thread(target=time.sleep, args=(0.5,))
thread.start()
for seconds in (0.0, 0.01):
    thread.join(seconds)
    assert thread.is_alive()
thread.join()
thread.join(0.0)
assert not thread.is_alive()
print("passed")
