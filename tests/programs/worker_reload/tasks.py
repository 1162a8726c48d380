import os
from pathlib import Path

from shop.words import WORD

from greenworker import App
from tests.support.polling import wait_until

app = App("shop")
os.environ.setdefault("SHOP_SETTINGS", WORD)


@app.task(name="shop.say")
def say(after=None):
    if after:
        print("say has started", flush=True)
        wait_until(Path(after).exists, 60)
    return WORD, os.environ["SHOP_SETTINGS"], os.getpid(), len(os.listdir("/proc/self/fd"))
