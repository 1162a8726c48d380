"""Settings of Celery projects: mapping, precedence and validation."""

from __future__ import annotations

import os
import ssl
import sys
from collections.abc import Mapping
from datetime import timedelta
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import billiard
import pytest
from celery import Celery
from celery.app.defaults import DEFAULTS

from greenworker.base.resources import cpu_count
from greenworker.celery_compat.config.report import is_read_by_celery, project_lines, startup_notes, without_effect
from greenworker.celery_compat.config.settings import (
    COMBINED,
    MAPPED,
    READ_BY_CELERY,
    REFUSED,
    WITHOUT_EFFECT,
    apply_overrides,
    with_project,
)
from greenworker.errors import SettingsError
from greenworker.settings import Settings, load_settings
from greenworker.settings.command_line import settings_warnings
from greenworker.settings.kinds import SlotRange
from greenworker.settings.named import LimitSettings

URL_VARIABLES = ("BROKER_URL", "RESULT_BACKEND", "CELERY_BROKER_URL", "CELERY_RESULT_BACKEND")


@pytest.fixture(autouse=True)
def _no_urls_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also removes any of these variables that the test sets."""
    for name in (*URL_VARIABLES, "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL"):
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)


LOGIN = ("host", "port", "db", "username", "password")


def project(**settings: Any) -> Celery:
    app = Celery("proj", set_as_current=False)
    app.conf.update(settings)
    for name in [name for name in app.tasks if not name.startswith("celery.")]:
        del app.tasks[name]  # Celery apps share tasks, including those of other tests
    return app


def work() -> None:
    """The body of every task. It never runs."""


def merged(
    app: Celery, ini: str = "", environ: Mapping[str, str] | None = None, folder: Path | None = None
) -> Settings:
    """Return the worker settings for ``app`` with the operator's overrides from ``ini`` and ``environ``."""
    files = []
    if folder is not None:
        files = [folder / "shop.ini"]
        files[0].write_text(ini)
    operators = load_settings(config_files=files, environ={"HOME": "/home/someone", **(environ or {})})
    apply_overrides(operators, app)
    return with_project(operators, app)


# --- the tables


def test_each_celery_setting_is_in_exactly_one_table() -> None:
    taken = [taken.name for taken in MAPPED]
    for name in DEFAULTS:
        places = [name in [*taken, *COMBINED], name in REFUSED, bool(without_effect(name))]
        assert sum(places) + (not any(places) and is_read_by_celery(name)) == 1, name


def test_tables_contain_only_known_celery_settings() -> None:
    for pattern in (*(taken.name for taken in MAPPED), *COMBINED, *REFUSED, *WITHOUT_EFFECT, *READ_BY_CELERY):
        assert any(fnmatchcase(name, pattern) for name in DEFAULTS), pattern


# --- merging


def test_defaults_follow_celery() -> None:
    settings = merged(project())
    assert settings.broker.url == ("amqp://guest:guest@localhost:5672//",)
    assert settings.worker.queues == ("celery",)
    assert (settings.task.acks_late, settings.task.serializer, settings.results.url) == (False, "json", None)
    assert (settings.worker.concurrency, settings.celery_pool) == (os.cpu_count(), "prefork")
    assert str(settings.origin("task", "acks_late")) == str(settings.origin("broker", "url")) == "Celery's default"
    assert str(settings.origin("worker", "concurrency")) == "Celery's default"


@pytest.mark.parametrize(
    ("name", "given", "section", "key", "value"),
    [
        ("worker_concurrency", 8, "worker", "concurrency", 8),
        ("worker_concurrency", "8", "worker", "concurrency", 8),
        ("worker_concurrency", "auto", "worker", "concurrency", cpu_count()),
        ("worker_concurrency", 0, "worker", "concurrency", os.cpu_count()),
        ("worker_prefetch_multiplier", 0, "worker", "prefetch_multiplier", 2.0),
        ("worker_prefetch_multiplier", 1, "worker", "prefetch_multiplier", 1.0),
        ("worker_disable_prefetch", True, "worker", "disable_prefetch", True),
        ("worker_eta_task_limit", None, "worker", "deferred_limit", 1_000),
        ("worker_eta_task_limit", 50, "worker", "deferred_limit", 50),
        ("worker_send_task_events", True, "events", "tasks", True),
        ("worker_enable_remote_control", False, "cluster", "control", False),
        ("worker_log_color", None, "log", "color", "auto"),
        ("worker_log_color", False, "log", "color", "no"),
        ("worker_disable_rate_limits", True, "limits", "*", LimitSettings(rate_limit="0/s")),
        ("task_time_limit", 30, "task", "time_limit", 30.0),
        ("task_soft_time_limit", timedelta(minutes=1), "task", "soft_time_limit", 60.0),
        ("task_time_limit", 0, "task", "time_limit", None),
        ("task_acks_late", "true", "task", "acks_late", True),
        ("task_compression", "bzip2", "task", "compression", "bz2"),
        ("task_compression", "lzma", "task", "compression", None),
        ("task_default_queue", "shop", "worker", "queues", ("shop",)),
        ("accept_content", ["application/json", "pickle"], "broker", "accept", ("json", "pickle")),
        ("broker_heartbeat", None, "broker", "heartbeat", 0.0),
        ("broker_connection_timeout", 2.5, "broker", "connect_timeout", 2.5),
        ("broker_transport_options", {"visibility_timeout": 7200}, "broker", "visibility_timeout", 7200.0),
        ("broker_url", "redis://:p@h:1/2", "broker", "url", ("redis://:p@h:1/2",)),
        (
            "broker_url",
            ["amqp://a", "amqp://b"],
            "broker",
            "url",
            tuple(f"amqp://guest:guest@{h}:5672//" for h in "ab"),
        ),
        ("broker_host", "h", "broker", "url", ("amqp://guest:guest@h:5672//",)),
        ("timezone", "Europe/Berlin", "beat", "timezone", "Europe/Berlin"),
        ("result_backend", "db+postgresql://u:p@h/d", "results", "url", "db+postgresql://u:p@h/d"),
        ("result_backend", "django-db", "results", "url", "django-db://"),
        ("result_backend", "rediss://h?ssl_cert_reqs=none", "results", "url", "celery+rediss://h?ssl_cert_reqs=none"),
    ],
)
def test_celery_setting_maps_to_greenworker_setting(
    name: str, given: object, section: str, key: str, value: object
) -> None:
    values = getattr(merged(project(**{name: given})), section)
    assert (values[key] if isinstance(values, Mapping) else getattr(values, key)) == value


def test_custom_serializer_is_accepted() -> None:
    from kombu.serialization import register, unregister

    register("shopson", str, eval, "application/x-shopson")
    try:
        settings = merged(project(task_serializer="shopson", accept_content=["shopson"]))
        assert (settings.task.serializer, settings.broker.accept) == ("shopson", ("shopson",))
    finally:
        unregister("shopson")


@pytest.mark.parametrize(
    "config",
    [
        ({"worker_concurrency": 7, "task_acks_late": True}, None),
        ({"CELERYD_CONCURRENCY": 7, "CELERY_ACKS_LATE": True}, None),
        ({"CELERY_WORKER_CONCURRENCY": 7, "CELERY_TASK_ACKS_LATE": True}, "CELERY"),
    ],
    ids=["new names", "old names", "namespace"],
)
def test_every_celery_naming_style_is_read_and_can_be_overridden(
    config: tuple[dict[str, Any], str | None],
) -> None:
    values, namespace = config

    def app() -> Celery:
        made = Celery("proj", set_as_current=False)
        made.config_from_object(SimpleNamespace(**values), namespace=namespace)
        return made

    settings = merged(app())
    assert (settings.worker.concurrency, settings.task.acks_late) == (7, True)
    assert str(settings.origin("worker", "concurrency")) == "worker_concurrency of the Celery project"
    told = app()
    environ = {"GREENWORKER_TASK_ACKS_LATE": "no", "GREENWORKER_WORKER_CONCURRENCY": "50"}
    settings = merged(told, environ=environ)
    assert (settings.worker.concurrency, settings.task.acks_late) == (50, False)
    assert (told.conf.worker_concurrency, told.conf.task_acks_late) == (50, False)


def test_operator_broker_and_backend_urls_are_applied_to_celery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CELERY_BROKER_URL", "amqp://of-the-environment")
    app = project(broker_read_url="amqp://read", broker_use_ssl=True, result_backend="rpc://")
    ini = "[broker]\nurl = redis://:p@h/3\n[results]\nurl = redis://r/4\nexpires = 5m\n"
    settings = merged(app, ini, folder=tmp_path)
    assert (settings.broker.url, settings.results.url) == (("redis://:p@h/3",), "redis://r/4")
    for connection in (app.connection_for_read(), app.connection_for_write()):
        assert (connection.as_uri(include_password=True), connection.ssl) == ("redis://:p@h:6379/3", False)
    assert (app.backend.as_uri(), app.conf.result_expires) == ("redis://r:6379/4", 300.0)


def test_a_url_from_a_file_is_not_put_into_the_environment(tmp_path: Path) -> None:
    merged(project(), "[broker]\nurl = redis://:hunter2@h/3\n", folder=tmp_path)
    assert "hunter2" not in str(os.environ)


def test_operator_tls_settings_apply_to_project_broker(tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    ca.touch()
    app = project(broker_url="rediss://h/1", broker_use_ssl={"ssl_cert_reqs": ssl.CERT_NONE})
    broker = merged(app, f"[broker]\ntls_ca = {ca}\ntls_verify = yes\n", folder=tmp_path).broker
    assert (broker.url, broker.tls_ca, broker.tls_verify) == (("rediss://h:6379/1",), str(ca), True)
    assert app.connection_for_write().ssl == {"ssl_ca_certs": str(ca), "ssl_cert_reqs": ssl.CERT_REQUIRED}


def test_operator_override_applies_to_tasks_bound_during_import() -> None:
    app = project()
    tasks = [
        app.task(name="proj.plain", shared=False)(work),
        app.task(name="proj.early", shared=False, acks_late=False)(work),
        app.task(name="proj.later", shared=False)(work),
    ]
    assert [task.name for task in tasks[:2]] == ["proj.plain", "proj.early"]
    merged(app, environ={"GREENWORKER_TASK_ACKS_LATE": "yes"})
    assert [task.acks_late for task in tasks] == [True, False, True]


def test_sentinel_url_translates_in_both_directions(tmp_path: Path) -> None:
    app = project()
    merged(app, "[broker]\nurl = sentinel://:p@a:1;b:2/3?master_name=main\n", folder=tmp_path)
    connection = app.connection_for_read()
    assert connection.alt == ["sentinel://:p@a:1/3", "sentinel://:p@b:2/3"]
    assert connection.transport_options["master_name"] == "main"
    own = project(
        broker_url="sentinel://:p@a:1/3;sentinel://:p@b:2/3", broker_transport_options={"master_name": "main"}
    )
    assert merged(own).broker.url == ("sentinel://:p@a:1;b:2/3?master_name=main",)


def test_celery_environment_variables_override_project(monkeypatch: pytest.MonkeyPatch) -> None:
    """``celery worker`` reads BROKER_URL as the value of its -b option."""
    monkeypatch.setenv("BROKER_URL", "redis://command/1")
    monkeypatch.setenv("RESULT_BACKEND", "redis://command/2")
    settings = merged(project(broker_url="amqp://h", result_backend="rpc://"))
    assert (settings.broker.url, settings.results.url) == (("redis://command:6379/1",), "redis://command/2")


# --- TLS


def test_rabbitmq_and_redis_ssl_options_map_to_tls_settings(tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    ca.touch()
    rabbitmq = merged(project(broker_url="amqp://h", broker_use_ssl={"ca_certs": str(ca)})).broker
    assert (rabbitmq.url, rabbitmq.tls_ca, rabbitmq.tls_verify) == (("amqps://guest:guest@h:5671//",), str(ca), True)
    options = {"ssl_ca_certs": str(ca), "ssl_cert_reqs": ssl.CERT_NONE}
    redis = merged(project(broker_url="redis://h/1", broker_use_ssl=options)).broker
    assert (redis.url, redis.tls_ca, redis.tls_verify) == (("rediss://h:6379/1",), str(ca), False)
    unchecked = merged(project(broker_url="rediss://h/1")).broker
    assert (unchecked.url, unchecked.tls_verify) == (("rediss://h:6379/1",), False), "as kombu, which warns of it"
    asked = merged(project(broker_url="rediss://h/1?ssl_cert_reqs=required")).broker
    assert asked.tls_verify


def test_missing_certificate_file_raises_settings_error() -> None:
    with pytest.raises(SettingsError, match=r"broker_use_ssl .* ca_certs: there is no file '/no/ca.pem'"):
        merged(project(broker_url="amqp://h", broker_use_ssl={"ca_certs": "/no/ca.pem"}))


# --- invalid settings


def test_each_error_names_setting_expected_value_and_fix() -> None:
    wrong = {
        "worker_concurrency": "many",
        "task_time_limit": [1],
        "accept_content": ["jsn"],
        "worker_consumer": "shop.consumer:Own",
        "worker_pool": "shop.pool:Own",
    }
    with pytest.raises(SettingsError) as caught:
        merged(project(**wrong))
    assert {problem.partition(" ")[0] for problem in caught.value.problems} == set(wrong)
    text = "worker_concurrency of the Celery project: expected an integer from 1 to 1000000; got 'many'. Fix"
    assert any(problem.startswith(text) for problem in caught.value.problems)


def test_invalid_project_setting_is_ignored_when_overridden() -> None:
    environ = {"GREENWORKER_WORKER_CONCURRENCY": "50"}
    assert merged(project(worker_concurrency="many"), environ=environ).worker.concurrency == 50


def test_invalid_broker_url_error_masks_password() -> None:
    with pytest.raises(SettingsError, match=r"broker_url .* got ampq://u:\*\*\*@h ") as caught:
        merged(project(broker_url="ampq://u:hunter2@h"))
    assert "hunter2" not in str(caught.value)


def test_missing_transport_package_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "kombu.transport.confluentkafka", None)  # simulate a missing package
    with pytest.raises(
        SettingsError, match=r"broker_url .* needs a Python package .* kombu\.transport\.confluentkafka"
    ):
        merged(project(broker_url="confluentkafka://broker"))


def test_embedded_result_store_is_rejected_for_celery_project(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"\[results\] url: expected a store that Celery has a backend for"):
        merged(project(), "[results]\nurl = sqlite:////srv/results.db\n", folder=tmp_path)


# --- startup notes and the settings listing


def test_startup_notes_report_implicit_defaults_and_ignored_settings() -> None:
    app = project(worker_pool="eventlet", worker_pool_restarts=True, worker_lost_wait=10.0)
    app.task(name="proj.add", shared=False)(work)
    early, idle = startup_notes(merged(app), app)
    assert early.startswith("Tasks are acknowledged when they start") and "acks_late = yes in [task PATTERN]" in early
    assert merged(app).worker.pool == "eventlet"
    assert idle.startswith("These Celery settings have no effect: worker_pool_restarts (")
    [vain] = startup_notes(
        merged(project(task_acks_late=True, worker_concurrency=4), environ={"GREENWORKER_TASK_MAX_RETRIES": "5"}),
        project(),
    )
    assert vain == "No effect on a Celery project, which uses its own task options and settings: [task] max_retries"


def test_the_threads_pool_is_as_large_as_celerys() -> None:
    environ = {"GREENWORKER_WORKER_POOL": "threads"}
    assert merged(project(), environ=environ).worker.slots.maximum == billiard.cpu_count()
    assert merged(project(worker_concurrency=77), environ=environ).worker.slots.maximum == 77


def test_startup_note_names_the_keys_that_celerys_senders_do_not_read(tmp_path: Path) -> None:
    ini = "[route mail.*]\nqueue = mail\n[limit a]\nunique = by args for 1h\n[limit b]\nrate_limit = 1/s\n"
    app = project(task_acks_late=True, broker_url="redis://h")
    [note] = startup_notes(merged(app, ini, folder=tmp_path), app)
    assert note.endswith("delay() or apply_async() sends: [route mail.*], [limit a] unique")


def test_project_sees_a_number_for_the_flag_auto() -> None:
    """Projects size their pools by it."""
    app = project()
    apply_overrides(load_settings(overrides={("worker", "concurrency"): "auto"}, environ={}), app)
    assert app.conf.worker_concurrency == cpu_count()


@pytest.mark.parametrize(("pool", "has_note"), [("gevent", True), ("prefork", False)])
def test_auto_gets_a_note_in_a_pool_that_could_run_far_more(pool: str, has_note: bool) -> None:
    app = project(worker_pool=pool, worker_concurrency="auto")
    assert any("only one task per core" in note for note in settings_warnings(merged(app))) == has_note


def test_no_startup_notes_when_settings_are_explicit() -> None:
    app = project(worker_pool="prefork", task_acks_late=True, worker_concurrency=4)
    app.task(name="proj.add", shared=False)(work)
    assert list(startup_notes(merged(app), app)) == []
    early = project(worker_concurrency=1000)
    early.task(name="proj.add", shared=False, acks_late=True)(work)
    assert list(startup_notes(merged(early), early)) == []
    chosen = project(worker_concurrency=4, task_acks_late=False)
    chosen.task(name="proj.add", shared=False)(work)
    environ = {"GREENWORKER_WORKER_CONCURRENCY": "4"}
    assert list(startup_notes(merged(chosen, environ=environ), chosen)) == []


def test_project_listing_shows_effect_of_each_setting() -> None:
    app = project(
        broker_url="amqp://u:hunter2@h",
        worker_concurrency=4,
        task_time_limit=30,
        task_routes={"a": "b"},
        worker_timer="x.Timer",
        task_acks_lat=True,
        shop_currency="EUR",
    )
    text = "\n".join(project_lines(merged(app, environ={"GREENWORKER_WORKER_CONCURRENCY": "50"}), app))
    assert "broker_url          [broker] url = amqp://u:***@h:5672//" in text
    assert "task_time_limit     [task] time_limit = 30s" in text
    assert "[worker] concurrency: overridden (environment: GREENWORKER_WORKER_CONCURRENCY)" in text
    assert "used by Celery's own code: task_routes" in text
    assert "worker_timer  greenworker has a single" in text
    assert "unknown to Celery: task_acks_lat; did you mean task_acks_late?" in text
    assert "shop_currency" not in text


def test_autoscale_comes_from_operator_settings() -> None:
    assert merged(project(), environ={"GREENWORKER_WORKER_AUTOSCALE": "9,3"}).worker.autoscale == SlotRange(9, 3)


@pytest.mark.parametrize(
    ("backend", "settings", "url"),
    [
        ("redis", {}, "redis://localhost/0"),
        ("redis", {"redis_port": 7000, "redis_db": 2}, "redis://localhost:7000/2"),
        ("redis", {"redis_host": "::1", "redis_password": "p@ss/"}, "redis://:p%40ss%2F@[::1]:6379/0"),
        ("redis://", {"redis_host": "cache", "redis_db": 2}, "redis://cache:6379"),
        ("redis://h/1", {"redis_host": "x", "redis_username": "u", "redis_password": "p"}, "redis://u:p@h:6379/1"),
        ("redis://:a%40@h:1/1", {"redis_port": 2, "redis_password": "p"}, "redis://:a%40@h:1/1"),
        ("redis://h/1", {"redis_backend_use_ssl": {"ssl_cert_reqs": "required"}}, "celery+redis://h/1"),
    ],
)
def test_results_url_names_the_redis_that_celery_uses(backend: str, settings: dict[str, Any], url: str) -> None:
    app = project(result_backend=backend, **settings)
    assert merged(app).results.url == url
    if not url.startswith("celery+"):
        used = app.backend.connparams
        named = project(result_backend=url).backend.connparams
        assert [used.get(key) for key in LOGIN] == [named.get(key) for key in LOGIN]
