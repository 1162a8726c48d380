"""Tasks that call services with limits. Most catch their errors, so each notes whether it has done its job."""

import itertools
import smtplib
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import requests
from celery import shared_task
from django.conf import settings

from benchmarks.work import tally

HOSTS = itertools.cycle(settings.SERVER_URL.split())
NAMES = 5
CONVERTER = "import time; data = b'x' * (40 << 20); time.sleep(2)"


def errand(body: Callable[[Any], bool], name: str = "") -> Any:
    def run(task: Any) -> None:
        tally.begin()
        started = time.monotonic()
        try:
            is_done = body(task)
        except OSError:
            is_done = False
        seconds = time.monotonic() - started
        tally.note(seconds if is_done else -seconds)
        tally.end()

    return shared_task(name=name or body.__name__, bind=True)(run)


def post(timeout: float) -> requests.Response:
    return requests.post(f"http://{next(HOSTS)}/", timeout=timeout)


for number in range(NAMES):
    errand(lambda task: post(5).ok, f"notify{number}")


@errand
def ask(task: Any) -> bool:
    return post(60).ok


@errand
def retry_on_429(task: Any) -> bool:
    response = post(5)
    if response.status_code == 429 and task.request.retries < 3:
        raise task.retry(countdown=2**task.request.retries)
    return response.ok


@errand
def upload(task: Any) -> bool:
    data = b"x" * (20 << 20)
    return post(30).ok and bool(data)


@errand
def convert(task: Any) -> bool:
    return subprocess.run([sys.executable, "-S", "-c", CONVERTER], check=False).returncode == 0


@errand
def mail(task: Any) -> bool:
    with smtplib.SMTP(next(HOSTS), local_hostname="localhost", timeout=10) as smtp:
        return not smtp.sendmail("shop@example.org", "customer@example.org", "Hello")


@shared_task(name="call")
def call(account: str, sent_at: float | None) -> None:
    """If it has a ``sent_at``, note that and how long it has waited since."""
    tally.begin()
    if sent_at is not None:
        tally.note(sent_at)
        tally.note(time.monotonic() - sent_at)
    requests.post(f"http://{next(HOSTS)}/", headers={"Authorization": f"Bearer {account}"}, timeout=60)
