from tests.programs.green_waiter.common import fd, start_native, waiter
from tests.support.pool_scenes import until

waiter.wait(fd, 0.01)
waiter.close()
waiter.close()
waiter.ring()
done = []
start_native(lambda: (waiter.ring(), done.append(True)), ())
until(lambda: done)
