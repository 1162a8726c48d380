"""A module that fetches a value when it is asked for."""

import time


def __getattr__(name):
    if name != "RATE":
        raise AttributeError(name)
    time.sleep(0.5)
    return 3
