import os
import sys

from greenworker.execution.watchdog import guardian as guarding


def end(exit_code, main_thread, poll):
    import traceback

    stack = "".join(traceback.format_stack(sys._current_frames()[main_thread]))
    os.write(1, f"{exit_code} {'def_stuck' if 'in stuck' in stack else stack}".encode())
    os._exit(0)


guarding.end_process = end


def stuck():
    while True:
        pass
