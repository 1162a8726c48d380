"""greenworker accepts every flag of ``celery worker``, with the same meaning."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

import celery.bin.celery
import celery.bin.worker
import pytest

from greenworker.base.resources import cpu_count
from greenworker.cli.celery_flags import ignored_flags
from greenworker.cli.commands import worker as worker_command
from greenworker.cli.main import parse
from greenworker.cli.pool_choice import choose_pool
from greenworker.errors import SettingsError
from greenworker.settings import Settings, load_settings
from greenworker.settings.command_line import settings_from
from greenworker.settings.kinds import SlotRange

OTHER_MEANING = {"-C", "--config"}  # these name an INI file here, which predates Celery support
OF_CELERY_ALONE = {"--version"}  # greenworker --version


def parsed(*arguments: str) -> argparse.Namespace:
    return parse("worker", worker_command, arguments)


def settings(*arguments: str) -> Settings:
    return settings_from(parsed(*arguments), {"HOME": "/home/someone"})


def test_every_flag_of_the_installed_celery_is_accepted() -> None:
    parser = argparse.ArgumentParser()
    worker_command.configure(parser)
    commands = (celery.bin.celery.celery, celery.bin.worker.worker)
    flags = {flag for command in commands for parameter in command.params for flag in parameter.opts}
    assert len(flags) > 50
    assert flags - OF_CELERY_ALONE - set(parser._option_string_actions) == set()


@pytest.mark.parametrize("flag", sorted(OTHER_MEANING))
def test_config_flags_name_an_ini_file_unlike_in_celery(flag: str, tmp_path: Path) -> None:
    (tmp_path / "gw.ini").write_text("[worker]\nconcurrency = 7\n")
    assert settings(flag, str(tmp_path / "gw.ini")).worker.concurrency == 7


@pytest.mark.parametrize(
    ("arguments", "section", "key", "value"),
    [
        (["-c", "auto"], "worker", "concurrency", cpu_count()),
        (["--autoscale=10,3"], "worker", "autoscale", SlotRange(10, 3)),
        (["--autoscale=3,10"], "worker", "autoscale", SlotRange(10, 3)),
        (["--autoscale=10,0"], "worker", "autoscale", SlotRange(10, 1)),
        (["--autoscale", "10"], "worker", "autoscale", SlotRange(10, 1)),
        (["--time-limit=300"], "task", "time_limit", 300.0),
        (["--soft-time-limit", "1.5"], "task", "soft_time_limit", 1.5),
        (["--prefetch-multiplier", "1"], "worker", "prefetch_multiplier", 1.0),
        (["--disable-prefetch"], "worker", "disable_prefetch", True),
        (["-I", "shop.tasks,shop.mail"], "worker", "include", ("shop.tasks", "shop.mail")),
        (["--events", "-l", "debug"], "events", "tasks", True),
        (["--events", "-l", "debug"], "log", "level", "DEBUG"),
        (["--without-gossip", "-B"], "cluster", "gossip", False),
        (["--without-heartbeat"], "cluster", "heartbeat_interval", 0.0),
        (["--heartbeat-interval", "5"], "cluster", "heartbeat_interval", 5.0),
        (["--no-color"], "log", "color", "no"),
        (["-f", "w.log"], "log", "file", "w.log"),
    ],
)
def test_celery_flag_maps_to_setting(arguments: Sequence[str], section: str, key: str, value: object) -> None:
    assert getattr(getattr(settings(*arguments), section), key) == value


def test_ignored_flags_are_reported_as_typed() -> None:
    given = parsed(
        "-O", "fair", "--max-tasks-per-child=5", "--without-mingle", "-S", "/tmp/x", "-c", "5", "-P", "prefork"
    )
    ignored = ignored_flags(given)
    assert list(ignored) == ["-O", "--without-mingle", "-P prefork"]
    assert "as with -O fair" in ignored["-O"]
    assert "tasks run in child processes" in ignored["-P prefork"]
    assert "threads" not in ignored["-P prefork"]
    assert ignored_flags(parsed("-P", "solo")) == {}


@pytest.mark.parametrize(
    ("pool", "instead"),
    [
        ("prefork", "has no prefork pool"),
        ("celery.concurrency.prefork:TaskPool", "has no prefork pool"),
        ("celery.concurrency.thread:TaskPool", "use threads instead of that class"),
        ("custom", "CELERY_CUSTOM_WORKER_POOL"),
        ("celery_aio_pool.pool:AsyncIOPool", "async def tasks"),
        ("geventt", ""),
    ],
)
@pytest.mark.parametrize("place", ["file", "environment"])
def test_unsupported_pool_is_rejected_with_alternative(pool: str, instead: str, place: str, tmp_path: Path) -> None:
    (tmp_path / "gw.ini").write_text(f"[worker]\npool = {pool}\n" if place == "file" else "")
    environ = {"GREENWORKER_WORKER_POOL": pool} if place == "environment" else {}
    with pytest.raises(SettingsError, match=f"expected one of gevent, eventlet, threads, solo.*{instead}"):
        load_settings(config_files=(str(tmp_path / "gw.ini"),), environ=environ)


@pytest.mark.parametrize("pool", ["prefork", "processes"])
def test_prefork_pool_flag_is_ignored(pool: str) -> None:
    environ = {"HOME": "/home/someone", "GREENWORKER_WORKER_POOL": "threads"}
    assert settings("-P", pool).worker.pool == choose_pool(["-P", pool], {}) == "gevent"
    assert settings_from(parsed("-P", pool), environ).worker.pool == choose_pool(["-P", pool], environ) == "threads"


@pytest.mark.parametrize("flag", ["-D", "--detach"])
def test_detach_is_accepted(flag: str) -> None:
    assert parsed("-A", "proj", flag).detach
