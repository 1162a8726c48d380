"""Sends tasks with a contender's own client, in its environment.

usage: python -m benchmarks.send APP TASK COUNT [ARGUMENT...]    arguments are JSON
       python -m benchmarks.send APP stamp COUNT INTERVAL        one every INTERVAL seconds, which says when it was sent
       python -m benchmarks.send APP deliver COUNT URL...        each with the next of the URLs
"""

from __future__ import annotations

import importlib
import json
import sys
import time
from collections.abc import Iterator
from itertools import cycle, islice
from typing import Any


def main(app: str, task: str, count: str, *arguments: str) -> None:
    given = tuple(json.loads(argument) for argument in arguments)
    if task == "stamp":
        calls = stamps(int(count), *given)
    elif task == "deliver":
        calls = ((url,) for url in islice(cycle(given), int(count)))
    else:
        calls = (given for _ in range(int(count)))
    importlib.import_module(f"benchmarks.apps.{app}").send(task, calls)


def stamps(count: int, interval: float) -> Iterator[tuple[Any, ...]]:
    """The time, ``count`` times, each when it is asked for and ``interval`` seconds after the one before."""
    for _ in range(count):
        time.sleep(interval)
        yield (time.monotonic(),)


if __name__ == "__main__":
    main(*sys.argv[1:])
