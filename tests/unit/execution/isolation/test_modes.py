"""Where each task runs, for each configuration."""

from pathlib import Path

import pytest
from celery import Celery

from greenworker import App
from greenworker.celery_compat.config.settings import with_project
from greenworker.execution.isolation.modes import MAP_TASKS, Modes, ini_lines
from greenworker.settings import load_settings

THREAD_SAFE = "[task]\nthread_safe = yes\n"
ONE_SLOT = "[worker]\nconcurrency = 1\n"


@pytest.fixture
def make_app(tmp_path):
    """The app has ``shop.mail``, with the ``options``, and ``shop.pdf``. ``project`` has Celery's settings."""

    def make_app(ini="", project=None, **options):
        (tmp_path / "shop.ini").write_text(ini)
        settings = load_settings(config_files=[tmp_path / "shop.ini"], environ={"STATE_DIRECTORY": str(tmp_path)})
        if project is not None:
            with Celery(set_as_current=False, broker="redis://localhost") as celery:
                celery.conf.update(project)
                settings = with_project(settings, celery)
        app = App("shop", settings=settings, set_as_current=False)
        app.task(name="shop.mail", **options)(lambda: None)
        app.task(name="shop.pdf")(lambda: None)
        return app

    return make_app


def places(modes, names=("shop.mail", "shop.pdf")):
    return " ".join(modes.of(name).isolation for name in names)


@pytest.mark.parametrize(
    ("project", "ini", "expected"),
    [
        (None, "", "green"),
        (None, "[task]\nisolation = process", "process"),
        (None, ONE_SLOT, "green"),
        ({}, "", "process"),
        ({}, "[task]\nisolation = green", "green"),
        ({}, "[worker]\nconcurrency = 1000", "process"),
        ({}, "[worker]\npool = gevent", "green"),
        ({}, "[worker]\npool = threads", "green"),
        ({}, "[worker]\npool = gevent\nconcurrency = 1", "green"),
        ({}, "[worker]\npool = gevent\n[task]\nisolation = process", "process"),
        ({"worker_pool": "eventlet"}, "", "green"),
        ({"worker_pool": "prefork"}, "", "process"),
        ({}, THREAD_SAFE, "green"),
        ({}, f"{THREAD_SAFE}isolation = process", "process"),
        ({}, THREAD_SAFE + ONE_SLOT, "process"),
        ({"worker_concurrency": 1}, THREAD_SAFE, "process"),
        ({"worker_max_tasks_per_child": 1}, THREAD_SAFE, "process"),
        ({"worker_max_tasks_per_child": 2}, THREAD_SAFE, "green"),
        ({}, f"{THREAD_SAFE}isolation = green\n{ONE_SLOT}", "green"),
    ],
)
def test_the_default_applies_to_all_tasks_and_needs_only_one_kind_of_process(make_app, project, ini, expected):
    modes = Modes(make_app(ini, project))
    assert {mode.isolation for mode in modes.by_name.values()} == {expected}
    assert modes.of("registered.later").isolation == expected
    assert (modes.has_green_tasks, modes.has_children) == (expected == "green", expected == "process")


@pytest.mark.parametrize(
    ("ini", "option", "expected"),
    [
        ("", "green", "green process"),
        (ONE_SLOT, "green", "green process"),
        (THREAD_SAFE, "process", "process green"),
        ("[task shop.mail]\nisolation = green", None, "green process"),
        ("[task shop.mail]\nisolation = process", "green", "process process"),
        ("[task]\nisolation = process\n[task shop.mail]\nisolation = green", None, "green process"),
        ("[task shop.mail]\nthread_safe = yes", None, "green process"),
        ("[task shop.mail]\nthread_safe = yes", "process", "process process"),
        (f"{THREAD_SAFE}[task shop.mail]\nthread_safe = no", None, "process green"),
    ],
)
def test_a_section_overrides_the_option_which_overrides_the_default(make_app, ini, option, expected):
    modes = Modes(make_app(ini, {}, **({"isolation": option} if option else {})))
    assert places(modes) == expected
    assert ("shop.mail" in modes) == expected.startswith("process")
    assert (modes.has_green_tasks, modes.has_children) == ("green" in expected, "process" in expected)


@pytest.mark.parametrize(
    ("project", "ini", "expected"),
    [
        ({}, "[task shop.mail]\nisolation = green", "process"),
        ({}, f"{THREAD_SAFE}[task shop.pdf]\nisolation = process", "process"),
        (None, "[task shop.pdf]\nisolation = process", "process"),
        ({}, "[task shop.pdf]\nisolation = process\n[task *]\nisolation = green", "process"),
        ({}, "[task celery.*]\nisolation = green", "green"),
        ({}, "[task shop.*]\nisolation = green", "green"),
    ],
)
def test_map_runs_in_children_if_any_task_does_unless_its_own_section_decides(make_app, project, ini, expected):
    assert places(Modes(make_app(ini, project)), MAP_TASKS) == f"{expected} {expected}"


@pytest.mark.parametrize(("project", "isolation"), [({}, "green"), (None, "process")])
def test_built_in_tasks_add_no_kind_of_process_that_the_projects_tasks_do_without(make_app, project, isolation):
    modes = Modes(make_app(f"[task shop.*]\nisolation = {isolation}", project))
    assert (modes.has_green_tasks, modes.has_children) == (isolation == "green", isolation == "process")


def test_a_worker_that_may_not_fork_runs_everything_itself(make_app):
    modes = Modes(make_app("[task shop.pdf]\nisolation = process", {}), may_fork=False)
    assert (places(modes), modes.has_children) == ("green green", False)


def test_the_advised_lines_move_one_task(make_app):
    modes = Modes(make_app(ini_lines("shop.pdf", "process")))
    assert places(modes) == "green process"
    assert (modes.of("shop.mail").is_own, modes.of("shop.pdf").is_own) == (False, True)


def test_an_unknown_isolation_is_refused(make_app):
    with pytest.raises(ValueError, match=r"task shop\.mail, isolation: expected green, process; got 'fork'"):
        make_app(isolation="fork")


@pytest.mark.parametrize("place", ["a.b, c.d", "shop.*", "shop/tasks.py:12", "api.headers['Token'] at /srv/api.py:58"])
def test_shared_place_that_no_finding_could_match_is_a_warning(tmp_path: Path, place: str) -> None:
    path = tmp_path / "shop.ini"
    path.write_text(valid := "[worker]\nshared_places =\n  api.table['a, *']\n  chdir()\n")
    assert load_settings(config_files=[path], environ={}).worker.shared_places == ("api.table['a, *']", "chdir()")
    path.write_text(f"{valid}  {place}\n")
    (warning,) = load_settings(config_files=[path], environ={}).warnings
    assert warning.text.startswith(f"{place} in shared_places ({path}")
    assert "one place on each line" in warning.fix
