import atexit
import time

from greenworker import App
from greenworker.signals import worker_ready
from greenworker.worker import controller

controller.EXIT_TIMEOUT = 0.5
app = App("shop")


@worker_ready.connect
def hang_at_the_exit(**kwargs):
    atexit.register(time.sleep, 60)
