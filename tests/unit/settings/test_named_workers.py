"""The settings that each section [worker NAME] gives its worker."""

import pytest

from greenworker.errors import SettingsError, UsageError
from greenworker.settings import load_settings
from greenworker.settings.command_line import refuse_flags_for_several_workers
from greenworker.settings.early import wants_supervisor

INI = """
[worker]
concurrency = 8
[task]
time_limit = 10m
[beat]
enabled = yes
[worker default]
queues = celery, notify
[worker ledger]
[worker export]
concurrency = 2
soft_time_limit = 5m
"""


@pytest.fixture
def load(tmp_path):
    def loaded(text=INI, environ=(), **flags):
        (tmp_path / "a.ini").write_text(text)
        overrides = {tuple(name.split("_", 1)): value for name, value in flags.items()}
        environ = {"HOME": str(tmp_path), **dict(environ)}
        return load_settings(config_files=[tmp_path / "a.ini"], overrides=overrides, environ=environ)

    return loaded


def test_a_section_inherits_and_its_name_is_the_default_queue_and_node(load):
    settings = load()
    assert settings.worker.queues == ("celery", "notify", "ledger", "export")
    ledger, export = settings.by_worker["ledger"], settings.by_worker["export"]
    assert (ledger.worker.queues, ledger.worker.name, ledger.worker.concurrency) == (("ledger",), "ledger@%h", 8)
    assert (export.worker.concurrency, export.task.soft_time_limit, export.task.time_limit) == (2, 300, 600)
    assert ledger.task.soft_time_limit is None


def test_a_section_overrides_the_environment_and_a_flag_overrides_both(load):
    environ = {"GREENWORKER_WORKER_CONCURRENCY": "5"}
    assert [each.worker.concurrency for each in load(environ=environ).by_worker.values()] == [5, 5, 2]
    settings = load(environ=environ, worker_only="export", worker_concurrency="3")
    refuse_flags_for_several_workers(settings)
    assert {name: each.worker.concurrency for name, each in settings.by_worker.items()} == {"export": 3}


def test_a_flag_for_several_workers_is_refused(load):
    with pytest.raises(UsageError, match=r"-Q: expected one worker .* got default, ledger, export.* --only"):
        refuse_flags_for_several_workers(load(worker_queues="a"))


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, ["default"]),
        ({"worker_only": "export"}, []),
        ({"worker_only": "export", "beat_enabled": "yes"}, ["export"]),
    ],
)
def test_beat_runs_in_one_worker(load, flags, expected):
    assert [name for name, each in load(**flags).by_worker.items() if each.beat.enabled] == expected


@pytest.mark.parametrize(
    ("text", "flags", "expected"),
    [
        (INI, {"worker_only": "exports"}, "expected one of default, ledger, export, got 'exports'"),
        ("[worker a]\napp = proj", {}, "a.ini:2: unknown key 'app' in section [worker a]; it applies to all workers"),
        ("[worker a@b]", {}, "a.ini:1: bad name in [worker a@b]"),
        ("[worker a]\nconcurrency = many", {}, "a.ini:2: bad value 'many' for [worker a] concurrency"),
        ("[worker a]\npool = solo\nautoscale = 4,1", {}, "a.ini:3: [worker] autoscale: the solo pool always has"),
    ],
)
def test_errors_say_where_and_what(load, text, flags, expected):
    with pytest.raises(SettingsError) as raised:
        load(text, **flags)
    (problem,) = raised.value.problems
    assert expected in problem


def test_a_section_calls_for_a_supervisor(tmp_path):
    (tmp_path / "a.ini").write_text("[worker  ledger]\n")
    assert wants_supervisor(["-C", str(tmp_path / "a.ini")], {})
