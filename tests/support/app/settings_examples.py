"""A valid non-default value for every setting, and the other settings that it requires."""

from __future__ import annotations

from pathlib import Path

from greenworker.settings import kinds, table

Overrides = dict[tuple[str, str], str]

_NUMBERS = {
    kinds.Integer: "17",
    kinds.ProcessCount: "17",
    kinds.SlotCount: "17",
    kinds.Number: "17",
    kinds.Duration: "7s",
    kinds.DurationOrNo: "7s",
    kinds.Size: "3MiB",
}
_TEXTS = {
    "control_exchange": "shop",
    "exchange": "shop.events",
    "disabled_integrations": "psycopg2, httpx",
    "global_keyprefix": "shop:",
    "sep": ":",
    "store_url": "postgresql://shop@db/shop",
    "password": "p%t #;@/ss",
    "priority_steps": "0, 5",
    "app": "shop.tasks:app",
    "shared_places": "shop.api.session.headers",
    "include": "shop.tasks, shop.mail",
    "file": "/var/log/shop/%n.log",
    "name": "100%;#%h",
    "state_directory": "/srv/state of things",
    "directory": "/srv/my shop",
    "environment_file": "/dev/null",
    "base_config": "/dev/null",
    "statedb": "/var/run/celery/%n.state",
    "take_over": "/srv/old shop/app.py",
    "user": "www-data",
    "default_queue": "orders",
    "file_group": "www-data",
    "release": "django, sqlalchemy:shop.db:Session, shop.db:give_back",
    "autoscale": "200,20",
    "class": "backlog, shop.agents:Own",
    "middleware": "shop.audit:Audit, shop.audit:Timing",
    "steps": "shop.steps:Audit, shop.steps:Other.Inner",
    "only": "alpha, beta",
    "queues": "alpha, beta",
    "exclude_queues": "alpha, beta",
    "keys": "0123456789abcdefghijklmnopqrstuv, ABCDEFGHIJKLMNOPQRSTUVWXYZ+/=_-.",
    "scheduler": "shop.beat:Scheduler",
    "schedule_file": "/srv/shop/schedule",
    "timezone": "Europe/Berlin",
    "listen": "[::1]:9270",
    "token": "correct;horse#battery%staple",
    "accept": "json, yaml, pickle",  # includes what ``prerequisites`` needs, for tests that set several rows
}
_URLS = {"broker": "amqp://user:s%40crt@[::1]:5671/shop;x ; amqp://other/", "results": "sqlite:////srv/results.db"}


def text_for(row: table.SettingRow, folder: Path) -> str:
    """Return a value for ``row`` as text. Files that it names are created in ``folder``."""
    if isinstance(row.kind, kinds.Boolean):
        return "no" if row.default else "yes"
    if isinstance(row.kind, kinds.Choice):
        return next(choice for choice in row.kind.choices if choice != row.default)
    if type(row.kind) in _NUMBERS:
        return _NUMBERS[type(row.kind)]
    if row.key == "url":
        return _URLS[row.section]
    if row.key.startswith("tls_"):
        (folder / "some.pem").touch()
        return str(folder / "some.pem")
    return _TEXTS[row.key]


def prerequisites(row: table.SettingRow, folder: Path) -> Overrides:
    """Return the other settings that the value for ``row`` requires."""
    if row.name == "[http] tls_key":
        return {("http", "tls_cert"): str(folder / "cert.pem")}
    if row.key in ("tls_ca", "tls_cert", "tls_key"):
        (folder / "cert.pem").touch()
        needed = {("broker", "url"): "amqps://host", ("broker", "tls_cert"): str(folder / "cert.pem")}
        return {name: text for name, text in needed.items() if name != (row.section, row.key)}
    if row.name == "[task] serializer":
        return {("broker", "accept"): "json, yaml, msgpack, pickle"}
    if row.name == "[broker] reconnect_delay":
        return {("broker", "reconnect_delay_max"): "1m"}
    return {}
