import time

from tests.programs.held_interpreter.common import hold, lag, watch
from tests.support.polling import wait_until

lag.stop()
wait_until(lambda: watch._wake_at > time.monotonic() + 1)  # without beats, its pause is long
watch.wake()
hold(0.5)
watch.stop()
