"""Send signed webhooks in order for each customer, retry them for days, give up, and replay."""

import base64
import hmac
import json
import logging
import os
import time
from datetime import UTC, datetime
from pathlib import Path

import httpx

from greenworker import App
from greenworker.signals import breaker_gave_up

app = App("webhooks")
logger = logging.getLogger(__name__)

PROXY = httpx.Proxy(os.environ["WEBHOOK_PROXY"])  # required: it refuses the URLs that point into your network
TLS = httpx.create_ssl_context()  # once, because loading the certificates is slow


def endpoint_of(customer):
    """Return a customer's URL and secret. Replace this with a query of your database."""
    return json.loads(Path(os.environ["WEBHOOK_ENDPOINTS"]).read_text())[customer]


def send(customer, event_type, data):
    body = json.dumps({"type": event_type, "timestamp": datetime.now(UTC).isoformat(), "data": data})
    return deliver.delay(customer, body).id


@app.task(
    bind=True,
    ordered="per argument customer",
    autoretry_for=[Exception],
    retry_backoff="5s, 5m, 30m, 2h, 5h",
    max_retries=None,  # the last delay repeats until the breaker gives up
    pause_after="3 failures in 1h per argument customer",
    give_up_after="5d",
    soft_time_limit=15,
    ignore_result=True,
)
def deliver(self, customer, body):
    endpoint = endpoint_of(customer)
    headers = signed_headers(endpoint["secret"], self.request.id, body)
    options = {"proxy": PROXY, "verify": TLS, "follow_redirects": False, "timeout": None}
    with httpx.stream("POST", endpoint["url"], content=body, headers=headers, **options) as response:
        response.raise_for_status()  # the reply's body is never read
        return response.status_code


def signed_headers(secret, event_id, body):
    """Return the headers of the Standard Webhooks specification."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    timestamp = str(int(time.time()))
    digest = hmac.digest(key, f"{event_id}.{timestamp}.{body}".encode(), "sha256")
    return {
        "content-type": "application/json",
        "webhook-id": event_id,
        "webhook-timestamp": timestamp,
        "webhook-signature": f"v1,{base64.b64encode(digest).decode()}",
    }


@breaker_gave_up.connect
def on_giving_up(sender, key, error, **kwargs):
    if sender == deliver.name:
        tell_customer.delay(key, error)


@app.task(autoretry_for=[OSError], retry_backoff="1m, 10m, 1h")
def tell_customer(customer, error):
    """Replace this with a mail."""
    logger.warning("Dear %s, your webhooks are on hold until you ask for a replay: %s", customer, error)


def replay(customer):
    """Resume a customer's deliveries. Return False if no worker has answered."""
    return bool(app.control.close_breaker(deliver.name, key=customer, reply=True))


def attempts(customer):
    return app.history(deliver.name, keys={"customer": customer}, limit=100)
