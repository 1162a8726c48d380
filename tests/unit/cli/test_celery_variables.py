"""Celery's environment variables for flags."""

import click
import pytest
from celery.bin.beat import beat
from celery.bin.worker import worker

from greenworker.cli import main
from greenworker.cli.celery_variables import (
    APPLY_VARIABLE,
    OPTIONS,
    SWITCHES,
    TRUE,
    flags_from_variables,
    with_celery_variables,
)
from greenworker.cli.commands import beat as our_beat
from greenworker.cli.commands import worker as our_worker
from greenworker.cli.order import command_first
from greenworker.settings.command_line import settings_from

WITHOUT_EFFECT = {"optimization", "pool_start_method", "without_mingle", "executable"}


@pytest.mark.parametrize(
    ("celery", "ours", "left_out"), [(worker, our_worker, set()), (beat, our_beat, {"remote_control", "hostname"})]
)
def test_each_of_celerys_variables_becomes_a_flag_that_the_command_has(celery, ours, left_out) -> None:
    names = {each.name: each.is_flag for each in celery.params if each.name not in WITHOUT_EFFECT | left_out}
    assert names == dict.fromkeys(OPTIONS[celery.name], False) | dict.fromkeys(SWITCHES[celery.name], True)
    environ = {f"CELERY_{celery.name}_{name}".upper(): "1" for name in names}
    flags = flags_from_variables([celery.name], environ)
    assert flags.keys() == environ.keys()
    assert main.parse(celery.name, ours, list(flags.values())).extra.words == ()


def test_a_switch_is_on_for_the_words_that_click_takes() -> None:
    assert all(click.BOOL.convert(word, None, None) for word in TRUE)
    environ = {"CELERY_WORKER_BEAT": "False", "CELERY_WORKER_TASK_EVENTS": "True", "CELERY_WORKER_QUEUES": ""}
    assert flags_from_variables(["worker"], environ) == {"CELERY_WORKER_TASK_EVENTS": "--task-events"}


def test_flags_files_and_our_variables_override_them(tmp_path) -> None:
    (tmp_path / "shop.ini").write_text("[worker]\nconcurrency = 50\n")
    given = ["worker", "-C", str(tmp_path / "shop.ini"), "-Q", "mail"]
    theirs = {"CONCURRENCY": "4", "QUEUES": "other", "LOGLEVEL": "info", "TIME_LIMIT": "30"}
    environ = {f"CELERY_WORKER_{name}": value for name, value in theirs.items()} | {"GREENWORKER_LOG_LEVEL": "error"}
    assert with_celery_variables(given, environ) == given
    assert with_celery_variables(given, {**environ, APPLY_VARIABLE: "yes"}) == ["worker", "--time-limit=30", *given[1:]]


def test_a_name_may_begin_with_a_hyphen(tmp_path) -> None:
    _, *arguments = command_first(["-A", "shop", "worker", "-Q", "-urgent,-critical", "-X", "-bulk", "-c", "3"])
    settings = settings_from(main.parse("worker", our_worker, arguments), {"STATE_DIRECTORY": str(tmp_path)})
    assert (settings.worker.queues, settings.worker.exclude_queues) == (("-urgent", "-critical"), ("-bulk",))
    assert settings.worker.concurrency == 3
