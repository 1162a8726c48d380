import asyncio
import faulthandler
import os
import posix
import signal
import time  # posix: eventlet's os.write waits for ever
from pathlib import Path

from shop.words import WORD

from greenworker import App

app = App("shop")


@app.task(name="shop.say")
def say():
    return WORD, os.getpid()


@app.task(name="shop.wait")
def wait(path):
    print("wait has started", flush=True)
    while not Path(path).exists():
        time.sleep(0.05)
    return WORD


async def pause(path):
    print("pausing", flush=True)
    while not os.access(path, os.F_OK):
        await asyncio.sleep(0.2)


@app.task(name="shop.pauses")
async def pauses(path):
    await pause(path)


@app.task(name="shop.spin")
def spin(path):
    while not os.access(path, os.F_OK):
        pass


class Late(Exception):
    pass


def raise_late(signum, frame):
    raise Late


@app.task(name="shop.alarmed")
def alarmed(compute, set_alarm="alarm", raises="Late"):
    def late(signum, frame):
        raise {"Late": Late, "KeyboardInterrupt": KeyboardInterrupt, "SystemExit": SystemExit}[raises]

    old = signal.signal(signal.SIGALRM, late)
    assert signal.getsignal(signal.SIGALRM) is late
    signal.alarm(1) if set_alarm == "alarm" else signal.setitimer(signal.ITIMER_REAL, 0.3)
    try:
        if compute:
            while True:
                pass
        time.sleep(30)
    except (Late, KeyboardInterrupt, SystemExit) as exc:
        return type(exc).__name__
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, old)


@app.task(name="shop.left")
def left():
    signal.signal(signal.SIGALRM, raise_late)
    signal.setitimer(signal.ITIMER_REAL, 0.2)


@app.task(name="shop.careless")
def careless():
    for signum in (signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    faulthandler.register(signal.SIGTERM)
    faulthandler.dump_traceback_later(0.1, exit=True)
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.01)
    signal.setitimer(signal.ITIMER_PROF, 0.01)
    began = time.process_time()
    while time.process_time() < began + 0.1:
        pass
    reader, writer = os.pipe()
    os.close(reader)
    try:
        posix.write(writer, b"nobody reads this")
    except BrokenPipeError:
        signal.alarm(1)
    os.close(writer)
