"""Tasks that call a service, for greenworker's App (``app``) and a Celery project (``celery``).

They know nothing of limits, which come from the tests' INI files. ``account`` is the key of those.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.support.journal import VARIABLE, note


def down_file(journal: Path, account: str) -> Path:
    """Return the file that makes calls for ``account`` fail while it exists."""
    return journal.with_name(f"down-{account}")


def call(account: str, seconds: float = 0.0, url: str = "", library: str = "") -> str:
    """Call the service. With ``url``, that is a real request with ``library``."""
    note(account=account, begins=True)
    try:
        time.sleep(seconds)
        if url:
            _request(url, library)
        if down_file(Path(os.environ[VARIABLE]), account).exists():
            raise ConnectionRefusedError(f"{account} is down")
    except BaseException as exc:
        note(account=account, begins=False, error=type(exc).__name__)
        raise
    note(account=account, begins=False, error=None)
    return account


def _request(url: str, library: str) -> None:
    if library == "urllib":
        import urllib.request

        urllib.request.urlopen(url, timeout=20).close()
    elif library == "aiohttp":
        import asyncio

        asyncio.run(_request_with_aiohttp(url))
    elif library == "openai":
        import openai

        openai.OpenAI(api_key="none", base_url=url, max_retries=0).models.list()
    elif library == "stripe":
        import stripe

        stripe.StripeClient("none", base_addresses={"api": url}, max_network_retries=0).v1.customers.list()
    elif library == "botocore":
        from botocore.config import Config
        from botocore.session import Session

        login = {"aws_access_key_id": "none", "aws_secret_access_key": "none"}
        config = Config(retries={"max_attempts": 0})
        Session().create_client("lambda", "eu-west-1", endpoint_url=url, config=config, **login).list_functions()
    else:
        __import__(library).get(url, timeout=20).raise_for_status()


async def _request_with_aiohttp(url: str) -> None:
    import aiohttp

    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.get(url)


def _handling(self: Any, account: str, url: str, library: str, how: str) -> None:
    """Handle the error of a request in one of the ways that projects do."""
    try:
        _request(url, library)
    except Exception as exc:
        if how == "bare":
            self.retry(countdown=20)
        if how == "wrapped":
            raise LookupError(account) from exc
        if how == "autoretry":
            raise
        error = exc
    self.retry(exc=error, countdown=20)


def _bound(self: Any, account: str, seconds: float = 0.0, url: str = "", library: str = "") -> str:
    return call(account, seconds, url, library)


def _deliver(url: Any, account: str, seconds: float = 0.0) -> str:
    """The host of ``url`` is the key, and is never called."""
    return call(account, seconds)


def define(app: Any) -> Any:
    """Register two tasks for each kind of section, and some with options of their own."""
    for kind in ("retry", "time", "running", "shared", "rate", "burst", "pause", "wait", "mixed", "all", "free"):
        app.task(name=f"tests.{kind}.plain")(call)
        app.task(name=f"tests.{kind}.other", bind=True)(_bound)
    retries = {"autoretry_for": (KeyError,), "retry_kwargs": {"max_retries": 0, "countdown": 600}}
    app.task(name="tests.retry.coded", **retries)(call)
    app.task(name="tests.time.coded", time_limit=600)(call)
    app.task(name="tests.free.limited", max_running="2")(call)
    app.task(name="tests.hosts.deliver")(_deliver)
    with suppress(ValueError):  # older releases load this module too, and do not know the key
        per_host = {"max_running": "2 per host of argument url", "running_scope": "cluster"}
        app.task(name="tests.free.per_host", **per_host)(_deliver)
    automatic = {"autoretry_for": (Exception,), "dont_autoretry_for": (LookupError,), "default_retry_delay": 20}
    app.task(name="tests.handling", bind=True, **automatic)(_handling)
    return app


def __getattr__(name: str) -> Any:
    """Build only the app that a worker asks for, since greenworker's own does not import Celery."""
    if name == "app":
        from greenworker import App

        globals()[name] = define(App("tests"))
    elif name == "celery":
        from celery import Celery

        globals()[name] = define(Celery("tests"))
    else:
        raise AttributeError(name)
    return globals()[name]
