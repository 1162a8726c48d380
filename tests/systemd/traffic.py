"""An app that records which version runs each task. As a program, it sends tasks until the file /enough exists."""

import time
from pathlib import Path

import greenworker

VERSION = (Path(greenworker.__file__).parent / "label").read_text()  # after a release, both have the same __version__
RUNS = Path("/var/lib/greenworker/shop/runs")

app = greenworker.App("traffic")


def record(self, number):
    if number % 10 == 0 and not self.request.retries:
        raise self.retry(countdown=3)
    time.sleep(0.3)
    with RUNS.open("a") as runs:
        runs.write(f"{VERSION} {number}\n")


green = app.task(name="traffic.green", bind=True)(record)
child = app.task(name="traffic.child", bind=True)(record)

if __name__ == "__main__":
    sent = 0
    while not Path("/enough").exists():
        (child if sent % 7 == 0 else green).delay(sent)
        sent += 1
        time.sleep(0.1)
    print(sent)
