"""Settings that a section [worker NAME] overrides, multiplies or drops are reported."""

import pytest

from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from greenworker.settings.baseline import has_one_slot
from greenworker.settings.printing import given_text, settings_text


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Load a file whose lines are separated by |. ``given`` has variables, and flags of [worker] in lower case."""
    monkeypatch.chdir(tmp_path)

    def loaded(text, **given):
        (tmp_path / "a.ini").write_text(text.replace("|", "\n"))
        overrides = {("worker", key): value for key, value in given.items() if key.islower()}
        environ = {f"GREENWORKER_{key}": value for key, value in given.items() if key.isupper()}
        return load_settings(config_files=["a.ini"], overrides=overrides, environ={"HOME": str(tmp_path), **environ})

    return loaded


@pytest.mark.parametrize(
    ("text", "given", "expected"),
    [
        ("[worker]|queues = celery, a, b|[worker a]", {}, "[worker default] with queues = celery, b,"),
        ("[worker a]", {"WORKER_QUEUES": "b"}, "replace queues = b (environment: GREENWORKER_WORKER_QUEUES)"),
        ("[worker a]", {"queues": "b"}, "queues = b (command line) overrides queues = a of [worker a]"),
        ("[worker a]|concurrency = 1", {"concurrency": "8"}, "overrides concurrency = 1 of [worker a]"),
        ("[worker]|name = shop|[worker a]", {}, "name = shop (a.ini:2) has no effect"),
        ("[task]|time_limit = 1m|[worker a]|time_limit = 2m", {}, "time_limit = 1m (a.ini:2) has no effect"),
        ("[worker a]|nice = 1|[worker b]", {"only": "a", "WORKER_NICE": "2"}, "WORKER_NICE) has no effect"),
        ("[worker a]|[worker b]", {"only": "b", "BEAT_ENABLED": "yes"}, "pass -B"),
        ("[worker]|database_connections = 40|[worker a]|[worker b]", {}, "which makes 80"),
        ("[worker]|pool = gevent|[worker a]|[worker b]", {}, "preload = yes"),
        ("[worker a]|pool = gevent|[worker b]", {}, "preload = yes"),
        ("[worker]|autoscale = 9,2|[worker a]|concurrency = 2", {}, "overrides the concurrency of [worker a]"),
        ("[worker]|exclude_queues = b|[worker a]|queues = a, b", {}, "takes queues from [worker a]"),
        ("[worker]|processes = 4|[worker a]|concurrency = 2", {}, "set processes = 2"),
        ("[worker a]|concurrency = 1|processes = 2", {}, "processes = 2 (a.ini:3) runs more tasks at once"),
        ("[worker a]|concurrency = 1", {"processes": "2"}, "processes = 2 (command line) runs more tasks at once"),
        ("[worker a]|queues = x;y", {}, "queues = x;y (a.ini:2), the semicolon"),
        ("", {"queues": "x;y"}, "separate queues with commas"),
    ],
)
def test_one_warning_says_where_and_what(load, text, given, expected):
    (warning,) = load(text, **given).warnings
    assert expected in str(warning)


@pytest.mark.parametrize(
    ("text", "given"),
    [
        ("[worker]|queues = a, b|[worker a]|[worker b]", {"only": "a"}),
        ("[worker]|queues = a, b|exclude_queues = b|[worker a]", {}),
        ("[worker]|nice = 2|[worker a]|nice = 1|[worker b]", {"only": "a"}),
        ("[worker a]|nice = 1|[worker b]", {"WORKER_NICE": "2"}),
        ("[worker a]|concurrency = 1", {"only": "a", "concurrency": "8", "queues": "b"}),
        ("[beat]|enabled = yes|[worker a]|[worker b]", {"only": "b"}),
        ("[worker]|pool = gevent|preload = no|[worker a]|[worker b]", {}),
        ("[worker a]|pool = threads|[worker b]", {}),
    ],
)
def test_no_false_alarm(load, text, given):
    assert load(text, **given).warnings == ()


def test_printing_the_given_settings_keeps_an_empty_section(load):
    assert "[worker a]" in given_text(load("[worker a]"), masked=True)


@pytest.mark.parametrize("inherited", ["processes = 2", "autoscale = 9,2"])
def test_a_section_with_one_slot_runs_one_task_at_once(load, inherited):
    settings = load(f"[worker]|{inherited}|[worker a]|concurrency = 1|[worker b]")
    assert has_one_slot(settings.by_worker["a"])
    assert inherited in settings_text(settings.by_worker["b"])
    assert settings.warnings == ()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[worker:ledger]", "did you mean [worker ledger]?"),
        ("[worker: ledger]", "did you mean [worker ledger]?"),
        ("[workers.ledger]", "did you mean [worker ledger]?"),
        ("[task:shop.*]", "did you mean [task shop.*]?"),
        ("[worker]|queue = x", "did you mean 'queues'?"),
        ("[worker a]|queue = x", "did you mean 'queues'?"),
        ("[worker a]|hostname = x", "did you mean 'name'?"),
        ("[worker]|exclude_queues = a|[worker a]", "excludes all of [worker a] queues"),
    ],
)
def test_hints(load, text, expected):
    with pytest.raises(SettingsError) as raised:
        load(text)
    assert expected in str(raised.value)
