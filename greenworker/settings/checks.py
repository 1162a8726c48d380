"""Validation that involves several settings or the local file system."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet

from greenworker.base.records import record
from greenworker.settings import table, urls
from greenworker.settings.model import Settings
from greenworker.settings.named import (
    MAX_NAME_BYTES,
    HostSettings,
    LimitSettings,
    PeriodicSettings,
    QueueSettings,
    split_host,
)
from greenworker.settings.sources import RawValue, SettingsProblem

Name = tuple[str, str]

_TLS_FILES = ("tls_ca", "tls_cert", "tls_key")
_HOST_PATTERN = re.compile(r"[\w.*?-]+|\[[0-9a-fA-F:.]+\]")
MAX_QUEUE_NAME_BYTES = 250  # AMQP allows 255, and ".dead" must fit
_ARGUMENTS_WITH_A_SETTING = {"x-queue-type": "type", "x-max-priority": "max_priority"}


@record
class Violation:
    """A failed check: the settings involved (the offending one first) and the error message."""

    names: tuple[Name, ...]
    text: str


def find_problems(
    settings: Settings, effective: Mapping[Name, RawValue], invalid: AbstractSet[Name]
) -> list[SettingsProblem]:
    """Return a problem for each failed check, located where the first of its settings was set.

    Checks that involve ``invalid`` settings are skipped, because those have been replaced by their defaults.
    """
    problems = []
    for violation in _violations(settings):
        given = [effective[name] for name in violation.names if name in effective]
        if given and invalid.isdisjoint(violation.names):
            problems.append(given[0].problem(violation.text))
    return problems


def _violations(settings: Settings) -> Iterator[Violation]:
    yield from _not_greater(settings, ("broker", "reconnect_delay"), ("broker", "reconnect_delay_max"))
    yield from _excluded_queues(settings)
    yield from _autoscale(settings)
    yield from _named_workers(settings)
    yield from _tls(settings)
    yield from _http(settings)
    yield from _serializers(settings)
    for name, queue in settings.queues.items():
        yield from _queue(f"{table.QUEUE.name} {name}", name, queue)
    for pattern in settings.routes:
        yield from _pattern(table.ROUTE, pattern)
    for pattern, limits in settings.limits.items():
        yield from _pattern(table.LIMIT, pattern)
        yield from limit_violations(f"{table.LIMIT.name} {pattern}", limits)
    for pattern, limits_of_host in settings.hosts.items():
        yield from _host(f"{table.HOST.name} {pattern}", pattern, limits_of_host, settings.hosts)
    for pattern in settings.tasks:
        yield from _pattern(table.TASK_PATTERN, pattern)
    for name, periodic in settings.periodic.items():
        yield from _periodic(name, periodic)


def _not_greater(settings: Settings, lower: Name, upper: Name) -> Iterator[Violation]:
    low, high = (getattr(getattr(settings, section), key) for section, key in (lower, upper))
    if low is not None and high is not None and low > high:
        low_text, high_text = (
            table.ROW_BY_NAME[name].kind.format(value) for name, value in ((lower, low), (upper, high))
        )
        text = f"[{lower[0]}] {lower[1]} ({low_text}) must not be greater than {upper[1]} ({high_text})"
        yield Violation((lower, upper), text)


def _excluded_queues(settings: Settings) -> Iterator[Violation]:
    if not settings.worker.consumed_queues:
        header = f"[worker {settings.worker_name}]" if settings.worker_name else "[worker]"
        text = f"[worker] exclude_queues excludes all of {header} queues; expected at least one queue to consume from"
        yield Violation((("worker", "exclude_queues"), ("worker", "queues")), text)


def _autoscale(settings: Settings) -> Iterator[Violation]:
    if settings.worker.autoscale and settings.worker.pool == "solo":
        text = "[worker] autoscale: the solo pool always has one slot; remove this setting or choose another pool"
        yield Violation((("worker", "autoscale"), ("worker", "pool")), text)


def _named_workers(settings: Settings) -> Iterator[Violation]:
    if settings.worker_name or not settings.workers:  # without any, only a worker objects
        return
    for name in settings.worker.only:
        if name not in settings.workers:
            text = f"--only: expected one of {', '.join(settings.workers)}, got {name!r}"
            yield Violation((("worker", "only"),), text)


def _tls(settings: Settings) -> Iterator[Violation]:
    broker = settings.broker
    if broker.tls_key and not broker.tls_cert:
        yield Violation(
            (("broker", "tls_key"), ("broker", "tls_cert")), "[broker] tls_key is set without tls_cert; set both"
        )
    for key in _TLS_FILES:
        path = getattr(broker, key)
        if path is None:
            continue
        if not os.path.isfile(path):  # noqa: PTH113 - Path.is_file raises if a directory is inaccessible
            yield Violation((("broker", key),), f"[broker] {key}: file {path!r} does not exist")
        elif not os.access(path, os.R_OK):
            yield Violation((("broker", key),), f"[broker] {key}: file {path!r} is not readable by this user")
        servers = (*broker.url, *filter(None, (settings.results.url, settings.cluster.store_url)))
        # For PostgreSQL, these settings turn on TLS.
        if broker.url and not any(urls.is_encrypted(url) or urls.is_postgresql(url) for url in servers):
            text = (
                f"[broker] {key} is set, but no [broker] url is encrypted; "
                "expected a URL that starts with amqps:// or rediss://"
            )
            yield Violation((("broker", key), ("broker", "url")), text)


def _http(settings: Settings) -> Iterator[Violation]:
    http = settings.http
    if http.listen is not None and not http.listen.is_local and http.token is None:
        text = (
            f"[http] listen is {http.listen}, which is reachable from other machines, but no token is set; "
            "set [http] token, or listen on 127.0.0.1"
        )
        yield Violation((("http", "listen"), ("http", "token")), text)
    if http.tls_key and not http.tls_cert:
        yield Violation((("http", "tls_key"), ("http", "tls_cert")), "[http] tls_key is set without tls_cert; set both")


def _serializers(settings: Settings) -> Iterator[Violation]:
    serializer, accepted = settings.task.serializer, settings.broker.accept
    if serializer not in accepted:
        text = f"[task] serializer {serializer} is not in [broker] accept ({', '.join(accepted)}); add it there"
        yield Violation((("task", "serializer"), ("broker", "accept")), text)


def _queue(section: str, name: str, queue: QueueSettings) -> Iterator[Violation]:
    def violation(text: str, *keys: str) -> Violation:
        return Violation(tuple((section, key) for key in keys or table.QUEUE.keys), f"[{section}] {text}")

    if len(name.encode()) > MAX_QUEUE_NAME_BYTES:
        yield violation(f"the queue name is longer than {MAX_QUEUE_NAME_BYTES} bytes")
    if queue.type == "quorum" and queue.max_priority is not None:
        yield violation(
            "max_priority: quorum queues do not support it; remove it, or set type = classic", "max_priority", "type"
        )
    if queue.type == "quorum" and not queue.durable:
        yield violation(
            "durable = no: quorum queues are always durable; remove it, or set type = classic", "durable", "type"
        )
    if not queue.exchange and queue.routing_key not in ("", name):
        yield violation(
            "routing_key: the default exchange only routes by queue name; set exchange too, or remove routing_key",
            "routing_key",
            "exchange",
        )
    for argument, key in _ARGUMENTS_WITH_A_SETTING.items():
        if argument in queue.arguments:
            yield violation(
                f"arguments: {argument} has its own setting; use {key} = {queue.arguments[argument]}", "arguments"
            )


def _pattern(named: table.Section, pattern: str) -> Iterator[Violation]:
    if ", " in pattern:
        section = f"{named.name} {pattern}"
        names = tuple((section, key) for key in named.keys)
        yield Violation(
            names,
            f"[{section}] expected a single task name or pattern, such as shop.*; write a section for each, "
            "or [,] for a comma in a name",
        )


def limit_violations(section: str, limits: LimitSettings) -> Iterator[Violation]:
    needs = {
        "shared": ("rate_limit", "max_running", "pause_after", "ordered"),
        "pause_on": ("pause_after",),
        "max_pause": ("pause_after",),
        "give_up_after": ("pause_after",),
    }
    for key, others in needs.items():
        if getattr(limits, key) and not any(getattr(limits, other) for other in others):
            text = f"[{section}] {key} has no effect by itself; expected {' or '.join(others)} in this section too"
            yield Violation(tuple((section, name) for name in (key, *others)), text)


def _host(section: str, pattern: str, limits: HostSettings, patterns: Iterable[str]) -> Iterator[Violation]:
    names = tuple((section, key) for key in table.HOST.keys)
    name, port = split_host(pattern)
    if name.startswith(".") or not _HOST_PATTERN.fullmatch(name) or not 0 < int(port or 1) < 65_536:
        expected = "one host name or pattern, perhaps with a port, such as api.example.org or *.example.org:8443"
        advice = "leave out any scheme and path, and put an IPv6 address in brackets"
        yield Violation(names, f"[{section}] expected {expected}; {advice}")
    for scope, key in ("running_scope", "max_running"), ("rate_scope", "rate_limit"):
        if getattr(limits, scope) == "cluster" and getattr(limits, key) is None and not limits.obey_retry_after:
            yield Violation(names, f"[{section}] {scope} has no effect by itself; expected {key} in this section too")
    if limits.burst > 1 and limits.rate_limit is None:
        yield Violation(names, f"[{section}] burst has no effect by itself; expected rate_limit in this section too")
    if (first := next(each for each in patterns if each.lower() == pattern.lower())) != pattern:
        yield Violation(names, f"[{section}] has the same hosts as [{table.HOST.name} {first}]; merge the two sections")


def _periodic(name: str, periodic: PeriodicSettings) -> Iterator[Violation]:
    section = f"{table.PERIODIC.name} {name}"
    names = tuple((section, key) for key in table.PERIODIC.keys)
    if periodic.task is None and periodic.schedule is not None:
        yield Violation(names, f"[{section}] task is missing; expected task = NAME, the task to send")
    if periodic.schedule is None and periodic.task is not None:
        yield Violation(names, f"[{section}] schedule is missing; expected one such as every 30s or 0 3 * * *")
    if len(name.encode()) > MAX_NAME_BYTES:
        yield Violation(names, f"[{section}] the name is longer than {MAX_NAME_BYTES} bytes")
