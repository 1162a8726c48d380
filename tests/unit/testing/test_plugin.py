"""The pytest plugin, as a project uses it: each test runs pytest on a small project, in a process of its own."""

from __future__ import annotations

import configparser
import importlib
import subprocess
import sys
from pathlib import Path

import pytest

from greenworker import App
from greenworker.settings import load_settings
from greenworker.testing.worker import CONCURRENCY, worker_settings
from tests.support.programs import load_program
from tests.support.worker import REPOSITORY

pytest_plugins = ["pytester"]

INI = "[pytest]\ngreenworker_app = shop.tasks:app\n"
PROJECT = load_program("testing_plugin/project")
CONFTEST = load_program("testing_plugin/project_conftest")
EXAMPLE = """
from shop.tasks import add

def test_it(assert_enqueued):
    add.delay(1, 2)
    assert_enqueued(add, args=[1, 2])
"""


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    """A project with the package ``shop``. The plugin is loaded with -p, since this tree may not be installed."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", f"{REPOSITORY}:{pytester.path}")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p greenworker.testing.plugin")
    monkeypatch.setenv("GREENWORKER_BROKER_URL", "amqp://nowhere.invalid//")  # the plugin must never connect to this
    (pytester.mkpydir("shop") / "tasks.py").write_text(PROJECT)
    pytester.makeini(INI)
    return pytester


def run(project: pytest.Pytester, code: str, **outcomes: int) -> str:
    """Run ``code`` as a test file of the project, assert the outcomes, and return pytest's output."""
    project.makepyfile(code)
    result = project.runpytest_subprocess("-q", timeout=40.0)
    result.assert_outcomes(**outcomes)
    return result.stdout.str()


@pytest.mark.skipif(not (3, 12) <= sys.version_info < (3, 12, 4), reason="only these warn of numbered SQL parameters")
def test_worker_fixture_works_when_warnings_are_errors(project: pytest.Pytester) -> None:
    project.makeini(f"{INI}filterwarnings = error::DeprecationWarning")
    code = "from shop.tasks import add\ndef test_it(greenworker_worker): assert add.delay(1, 2).get(timeout=20) == 3"
    run(project, code, passed=1)


def test_project_fixture_can_provide_the_app(project: pytest.Pytester) -> None:
    project.makeini("[pytest]\n")
    project.makeconftest(CONFTEST)
    run(project, EXAMPLE, passed=1)


@pytest.mark.full
def test_missing_app_error_suggests_ini_option(project: pytest.Pytester) -> None:
    project.makeini("[pytest]\n")
    assert "greenworker_app = shop.tasks:app" in run(project, EXAMPLE, errors=1)


@pytest.mark.full
def test_failed_assertion_lists_sent_tasks(project: pytest.Pytester) -> None:
    output = run(
        project,
        load_program("testing_plugin/failure_report"),
        failed=1,
    )
    assert "expected shop.tasks.send_mail(..., subject='Hello') to be sent at least once" in output
    assert "shop.tasks.add(1, [2, 3])" in output


def test_assert_enqueued_fails_on_mismatch(project: pytest.Pytester) -> None:
    assertions = ["add, args=[1]", "add, kwargs={'x': 1}", "add, count=2", "send_mail", "add, args=[2, 1], count=1"]
    code = "from shop.tasks import add, send_mail\n"
    for number, assertion in enumerate(assertions):
        code += f"def test_{number}(assert_enqueued):\n    add.delay(1, 2)\n    assert_enqueued({assertion})\n"
    run(project, code, failed=len(assertions))


@pytest.mark.full
def test_unique_tasks_are_enqueued_once(project: pytest.Pytester) -> None:
    run(
        project,
        load_program("testing_plugin/unique_tasks"),
        passed=1,
    )


@pytest.mark.full
def test_ordered_tasks_work_with_each_fixture(project: pytest.Pytester) -> None:
    run(project, load_program("testing_plugin/ordered_tasks"), passed=3)


def test_app_is_restored_after_test(project: pytest.Pytester) -> None:
    """It gets its own settings back and keeps no connections or stores from the fixtures."""
    run(
        project,
        load_program("testing_plugin/app_restored"),
        passed=6,
    )


def test_tasks_behave_as_in_a_worker(project: pytest.Pytester) -> None:
    project.makepyfile(load_program("testing_plugin/like_a_worker"))
    project.runpytest_subprocess("-q", timeout=110.0).assert_outcomes(passed=19)


@pytest.mark.full
def test_worker_consumes_every_named_queue(project: pytest.Pytester) -> None:
    run(
        project,
        load_program("testing_plugin/named_queues"),
        passed=1,
    )


def test_worker_disables_beat_and_autoscale() -> None:
    overrides = {("beat", "enabled"): "yes", ("worker", "autoscale"): "200,20"}
    with App("shop", settings=load_settings(overrides=overrides, environ={})) as app:
        settings = worker_settings(app, app.settings)
    assert not settings.beat.enabled
    assert settings.worker.slots == (CONCURRENCY, CONCURRENCY)


@pytest.mark.full
def test_worker_startup_failure_errors_test_with_reason(project: pytest.Pytester) -> None:
    output = run(
        project,
        load_program("testing_plugin/worker_cannot_start"),
        errors=1,
    )
    assert "the in-process worker did not start" in output
    assert "[worker] release: no:where: ModuleNotFoundError" in output


def test_loading_the_plugin_imports_and_patches_nothing(project: pytest.Pytester) -> None:
    run(
        project,
        load_program("testing_plugin/light_imports"),
        passed=2,
    )


def test_import_without_pytest_raises_helpful_error(tmp_path: Path) -> None:
    code = "import sys; sys.modules['pytest'] = None; import greenworker.testing"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=REPOSITORY, capture_output=True, text=True, timeout=30.0, check=False
    )
    assert "ImportError: greenworker.testing is a pytest plugin, but pytest is not installed: pip" in done.stderr


def test_the_entry_point_names_the_plugin() -> None:
    setup = configparser.ConfigParser()
    setup.read(REPOSITORY / "setup.cfg")
    entry = setup["options.entry_points"]["pytest11"].strip()
    assert entry == "greenworker = greenworker.testing.plugin"
    assert callable(importlib.import_module("greenworker.testing.plugin").pytest_addoption)
