"""What an App has open: its settings, publisher and stores. Each is opened at its first use, unless it was set.

A whole process shares them, so any thread or greenlet may be the first to use one.
"""

from __future__ import annotations

import contextvars
import os
import threading
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar

from greenworker.app.options import TaskDefaults
from greenworker.app.services import open_limits, open_publisher, open_results
from greenworker.broker.publisher import Publisher
from greenworker.errors import SettingsError
from greenworker.limits.store import LimitStore
from greenworker.results.store import ResultStore
from greenworker.settings.kinds import Kind
from greenworker.settings.load import load_settings
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.state import NO_FOLDER, with_urls
from greenworker.settings.urls import BROKER_URLS, NO_RESULTS, RESULTS_URL

Made = TypeVar("Made")
Value = TypeVar("Value")


class Shared(Generic[Made]):
    """Makes its object once, at the first ``get`` of any thread or greenlet.

    A forked child makes its own object: the parent's uses the parent's sockets, and its locks may be held for ever. The
    child does not close the parent's object either, since that would end the parent's connections.
    """

    def __init__(self, make: Callable[[], Made], *, survives_fork: bool = False) -> None:
        """``survives_fork``: a forked child can use the parent's object, so ``get`` need not check the process id.

        Settings are read several times for each task, and getpid took longer than everything else in ``get``.
        """
        self._make = make
        self._survives_fork = survives_fork
        self._lock = threading.Lock()
        self._made: Made | None = None
        self._own = True
        self._pid = os.getpid()
        self._forked: dict[int, threading.Lock] = {}  # process id -> the lock of a forked child, for all its threads

    def get(self) -> Made:
        """The object. If making it raises something, so does this, and the next call tries again."""
        if self._survives_fork and self._made is not None:
            return self._made
        pid = os.getpid()
        if self._pid != pid:
            with self._forked.setdefault(pid, threading.Lock()):
                if self._pid != pid:  # otherwise another thread has just made it
                    self._lock, self._made, self._pid = threading.Lock(), None, pid
        made = self._made
        if made is None:
            with self._lock:
                made = self._made
                if made is None:
                    made = self._make()
                    self._made, self._own = made, True
        return made

    def set(self, made: Made) -> None:
        """Use ``made`` from now on, which the caller owns."""
        self._made, self._own, self._pid = made, False, os.getpid()

    def take(self) -> Made | None:
        """Forget the object, so that the next ``get`` makes a new one. Returns it if this process made it here."""
        made, self._made = self._made, None
        return made if self._own and self._pid == os.getpid() else None


class Reach(Protocol):
    """Returns the object from ``get`` in a form that the calling thread can use."""

    def __call__(self, get: Callable[[], Value], /) -> Value: ...


class Resources:
    """The settings, the publisher and the stores of an App, and what a worker brings to it."""

    def __init__(self, load: Callable[[], Settings]) -> None:
        self.settings = Shared(load, survives_fork=True)
        self.task_defaults = TaskDefaults(self.settings.get)
        self.publisher: Shared[Publisher] = Shared(lambda: open_publisher(self.settings.get()))
        self.results: Shared[ResultStore] = Shared(lambda: open_results(self.settings.get(), self.publisher.get))
        self.limits: Shared[LimitStore] = Shared(lambda: open_limits(self.settings.get()))
        self.run_coroutine: Callable[[Coroutine[Any, Any, Any]], Any] = _run_alone
        self.tell_event: Callable[[str, Mapping[str, Any]], None] = _tell_nobody
        self.reach: Reach = _as_it_is
        self.worker_thread: int | None = (
            None  # the thread or greenlet of the worker's own loop; None in other processes
        )

    def use_settings(self, settings: Settings) -> None:
        """Use ``settings`` from now on."""
        self.settings.set(settings)
        self.task_defaults.clear()

    def close(self) -> None:
        """Close what was opened here. The next use opens it again."""
        publisher, results, limits = self.publisher.take(), self.results.take(), self.limits.take()
        if publisher is not None:
            publisher.close()
        if results is not None:
            results.stop()
        if limits is not None:
            limits.close()


def _run_alone(body: Coroutine[Any, Any, Any]) -> Any:
    import asyncio  # 1.3 MB, needed only for async tasks

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(body)
    from concurrent.futures import ThreadPoolExecutor

    # An eager task in an async web application: this thread's event loop runs the caller, so another thread is used.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.copy_context().run, asyncio.run, body).result()


def _as_it_is(get: Callable[[], Value]) -> Value:
    return get()


def _tell_nobody(kind: str, fields: Mapping[str, Any]) -> None:
    """Outside of workers there are no events."""


def load_app_settings(config: Path | None, broker: str | None = None) -> Settings:
    """The settings of a process without greenworker's command line. Raises SettingsError.

    ``broker``: the URL from the App's code. With it, a user without a home needs none for the embedded broker.
    """
    files = (config,) if config is not None else ()
    try:
        return load_settings(config_files=files)
    except SettingsError:
        if broker is None or os.environ.get("HOME"):
            raise
        return load_settings(config_files=files, environ={**os.environ, "HOME": str(NO_FOLDER)})


def with_code_values(settings: Settings, broker: str | None, results: str | None) -> Settings:
    """``settings`` with the URLs from the App's code where the operator has set none.

    So the operator's settings count before the code's, and without any, workers and producers of one App still use the
    same broker. Raises SettingsError for an invalid URL.
    """
    results_are_default = settings.origin("results", "url").is_default
    code_broker = broker if settings.origin("broker", "url").is_default else None
    code_results = results if results_are_default else None
    if code_broker is None and code_results is None:
        return settings
    brokers = settings.broker.url if code_broker is None else _parsed(BROKER_URLS, code_broker, "broker")
    store = None if results_are_default else settings.results.url or NO_RESULTS  # None: derived from the broker
    if code_results is not None:
        store = _parsed(RESULTS_URL, code_results, "results")
    given = replace(
        settings, broker=replace(settings.broker, url=brokers), results=replace(settings.results, url=store)
    )
    return with_urls(given, os.environ)


def _parsed(kind: Kind[Value], text: str, argument: str) -> Value:
    try:
        return kind.parse(text)
    except ValueError as exc:
        raise SettingsError([f"App({argument}=...): expected {exc}; got {mask_url(text)}"]) from None
