import atexit
from pathlib import Path

from greenworker import App
from tests.support.polling import wait_until

app = App("shop")


def farewell():
    print("farewell", flush=True)
    wait_until(Path("signalled").exists)


@app.task(name="shop.visit")
def visit():
    atexit.register(farewell)
