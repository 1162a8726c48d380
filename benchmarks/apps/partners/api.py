"""The client that all tasks use."""

import os

import requests

SERVER = os.environ["BENCH_SERVER"]
TIMEOUT = 60.0


class Api:
    key = ""  # only the unsafe edit uses it

    @staticmethod
    def prepare(order: int) -> None:
        """Make the slow call."""
        requests.post(f"http://{SERVER}/prepare/{order}", timeout=TIMEOUT)

    @staticmethod
    def confirm(order: int, key: str) -> None:
        """Make the quick call, which needs the customer's key."""
        requests.post(f"http://{SERVER}/confirm/{order}", headers={"Authorization": key}, timeout=TIMEOUT)
