import ipaddress
import os
import sys
import time
import uuid
from pathlib import Path


def allow_only_loopback(event, arguments):
    if event == "socket.connect" and isinstance(arguments[1], tuple):
        host = arguments[1][0]
        if host != "localhost" and not ipaddress.ip_address(host).is_loopback:
            print(f"NOT LOOPBACK: {host}")
            raise PermissionError(host)


sys.addaudithook(allow_only_loopback)

if "NEW_RELIC_CONFIG_FILE" in os.environ:
    from newrelic.common import system_info

    system_info.getips = list  # it would connect UDP sockets to public addresses, and has no setting against that

if "IMPORT_DDTRACE" in os.environ:
    import ddtrace.auto
    import ddtrace.trace  # noqa: F401

import requests
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


@app.task
def fetch(url):
    return requests.get(url, verify=os.environ["CA_FILE"], timeout=30).status_code


@app.task
def meet(count):
    """Return once ``count`` of these tasks run at once, which they cannot if ``sleep`` blocks the process."""
    Path(f"{uuid.uuid4()}.arrived").touch()
    while len(list(Path().glob("*.arrived"))) < count:
        time.sleep(0.01)
    return count


@app.task
def send():
    return meet.delay(0).id


@app.task(soft_time_limit=1)
def endless():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "interrupted"
