"""Starts a Celery worker for each name, on the queue of that name, and then becomes their beat.

usage: python -m benchmarks.apps.celery_set {separate,forked} --only NAME,...

``separate`` runs each as a program of its own, as supervisord would. ``forked`` imports the project once and forks
them, so that they share it.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
from pathlib import Path
from typing import NoReturn

APP = "benchmarks.apps.shop.large"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("mode", choices=("separate", "forked"))
    parser.add_argument("--only", required=True)
    arguments = parser.parse_args()
    become = become_program if arguments.mode == "separate" else become_fork
    if arguments.mode == "forked":
        import_project()
    for name in arguments.only.split(","):
        if not os.fork():
            become("worker", "-n", f"{name}@%h", "-Q", name, "-c", "2", "-l", "INFO")
    schedule = Path(os.environ["BENCH_TALLY"]).with_name("schedule")
    become("beat", "-s", str(schedule), "-l", "INFO")


def import_project() -> None:
    import celery.apps.worker
    import celery.bin.celery  # noqa: F401
    import kombu.transport.redis  # noqa: F401

    from benchmarks.apps.shop.large import app

    app.loader.import_default_modules()
    gc.collect()
    gc.freeze()


def become_program(*arguments: str) -> NoReturn:
    os.execv(sys.executable, [sys.executable, "-m", "celery", "-A", APP, *arguments])


def become_fork(*arguments: str) -> NoReturn:
    from benchmarks.apps.shop.large import app

    sys.exit(app.start(list(arguments)))


if __name__ == "__main__":
    main()
