"""The watch for shared state judges each habit in the same way, wherever it runs. CI repeats this on Python 3.12."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import coverage
import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.watch.worker_log import TOOL
from tests.support.worker import environment

HABITS = load_program("sharing/habits")
TASKS = [node for node in ast.parse(HABITS).body if ast.unparse(node).startswith("@app.task")]
EXPECTED = sorted((task.name, ast.get_docstring(task)) for task in TASKS if ast.get_docstring(task))
# These two refresh a value in every run, which only the comparison of state reports.
REFRESHES = re.compile(r"Task habits\.(expiring_token|objects_are_freed_on_time) changes ")
PYTEST = ("-m", "pytest", "--watch-shared-state", "-p", "no:cacheprovider")


def check_findings(output: str) -> None:
    output = REFRESHES.sub("", output)
    assert sorted(re.findall(r"Task habits\.(\w+) (.*?), at \S+/habits\.py:\d+\. ", output)) == EXPECTED, output
    saving_line = HABITS.splitlines().index("    usual = document.index.name") + 1
    assert re.search(rf"swap_that_never_runs saves .*habits\.py:{saving_line}\. ", output)
    assert "secret" not in output
    assert "Cannot watch" not in output


def check_log(output: str) -> None:
    """Only a worker reports a lock, and it names each task in which it has found nothing."""
    output, locks = re.subn(r".*habits.swap_under_a_lock waits while it holds habits.guard.*", "", output)
    assert locks == 1
    check_findings(output)
    clean = re.findall(r"Task habits\.(\w+) has been examined: no shared state was found in 5 runs", output)
    reported = {*dict(EXPECTED), *REFRESHES.findall(output), "swap_under_a_lock"}
    assert clean == [task.name for task in TASKS if task.name not in reported]


def python(folder: Path, *arguments: str) -> tuple[int, str]:
    command = [sys.executable, *arguments]
    env = environment(folder, {})
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "habits.py").write_text(HABITS)
    (tmp_path / "test_habits.py").write_text(load_program("sharing/tests_of_habits"))
    return tmp_path


def test_a_child_examines_an_installed_project(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis", app="habits")
    (installed := scene.folder / "site-packages").mkdir()
    (installed / "habits.py").write_text(HABITS)
    arguments = ["-c", "1", *TOOL]
    with scene.worker(arguments=arguments, environ={"PYTHONPATH": str(installed)}) as worker:
        for task in TASKS:
            for number in range(5):
                scene.run(f"habits.{task.name}", f"secret {number} of {task.name}")
    check_log(worker.output)


def test_celerys_prefork_worker(open_scene: OpenScene, project: Path) -> None:
    scene = open_scene("redis", results="redis")
    environ = {"CELERY_BROKER_URL": scene.url, "CELERY_RESULT_BACKEND": scene.results_url}
    arguments = ["-c", "1", *TOOL]
    with CeleryWorker(project, "habits", environ, arguments, pool="prefork") as worker:
        for task in TASKS:
            for number in range(5):
                scene.run(f"habits.{task.name}", f"secret {number} of {task.name}")
    check_log(worker.output)
    assert "shared_places" not in worker.output


def test_pytest_fails_on_findings_and_coverage_misses_nothing(project: Path) -> None:
    code, output = python(project, "-m", "coverage", "run", "--include=habits.py", *PYTEST)
    check_findings(output)
    assert code == 1
    assert "2 passed" in output
    assert re.search(r"Nothing found in 4 runs: [^:]*habits\.counter,", output)
    assert len(REFRESHES.findall(output)) == 2
    data = coverage.CoverageData(project / ".coverage")
    data.read()
    last_lines = {task.body[-1].lineno for task in TASKS}
    assert last_lines <= set(data.lines(str(project / "habits.py")))


@pytest.mark.full
def test_pytest_adds_up_its_processes(project: Path) -> None:
    code, output = python(project, *PYTEST, "-n", "2")
    check_findings(output)
    assert code == 1


@pytest.mark.full
def test_pytest_passes_if_the_tasks_that_share_are_isolated(project: Path) -> None:
    (project / "habits.py").write_text(HABITS.replace("@app.task\n", '@app.task(isolation="process")\n'))
    (project / "test_habits.py").write_text("import habits\ndef test(): habits.buffer(1); habits.a_global(1)")
    code, output = python(project, *PYTEST)
    assert code == 0, output
    assert "have isolation = process: habits.buffer\n" in output
    assert "too rarely to judge: habits.a_global\n" in output
    assert "Have not run: habits.accepted," in output


@pytest.mark.full
def test_pytest_says_if_other_tools_occupy_the_monitoring(project: Path) -> None:
    occupy = "import sys\nfor tool in 3, 4: sys.monitoring.use_tool_id(tool, 'other')"
    (project / "sitecustomize.py").write_text(occupy)
    _, output = python(project, *PYTEST)
    assert "2 passed" in output
    assert "sys.monitoring. No task is watched" in output


def test_djangos_runner_extends_the_projects_own(project: Path) -> None:
    (project / "conf.py").write_text("SITE = 'main'\nTEST_RUNNER = 'own.Runner'")
    (project / "own.py").write_text(
        "from django.test.runner import DiscoverRunner\n"
        "class Runner(DiscoverRunner):\n"
        "    def run_checks(self, databases): print('our own checks')"
    )
    runner = "--testrunner=greenworker.watch.django_tests.Runner"
    code, output = python(project, "-m", "django", "test", "--settings=conf", "--parallel=2", runner)
    check_findings(output)
    assert code == 1
    assert "our own checks" in output


def test_watch_hides_its_own_errors_but_no_time_limit_and_then_gets_out_of_the_way(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(load_program("sharing/disturbances"))
    code, output = python(tmp_path, "main.py")
    assert code == 0, output
    assert output.count("for shared state (KeyError)") == 1
    assert "secret" not in output


def test_watch_reads_variables_without_changing_them(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(load_program("sharing/variables"))
    assert python(tmp_path, "main.py") == (0, "")
