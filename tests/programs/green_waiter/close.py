from tests.programs.green_waiter.common import fd, start_native, waiter
from tests.support.polling import wait_until

waiter.wait(fd, 0.01)
waiter.close()
waiter.close()
waiter.notify()
done = []
start_native(lambda: (waiter.notify(), done.append(True)), ())
wait_until(lambda: done)
