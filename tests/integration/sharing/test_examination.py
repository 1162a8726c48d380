"""An examination finds the habits that share state, and passes the harmless ones. CI repeats this on Python 3.12."""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.watch.shared_state.hazards import Hazard, is_cleared
from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.worker import REPOSITORY, environment

REWRITING_LIBRARIES = ("django-multitenant==4.1.1", "python-ulid==4.2.0", "snowflake-id==1.0.2", "uuid6==2025.0.1")


def run_program(folder: Path, name: str, *arguments: str, **environ: str) -> None:
    (folder / "main.py").write_text(load_program(f"sharing/{name}"))
    command = [sys.executable, "main.py", *arguments]
    env = environment(folder, environ)
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def check_tasks(folder: Path, module: str, **environ: str) -> dict[str, Hazard]:
    """Examine a module's tasks, compare the results with their docstrings, and return the findings."""
    source = load_program(f"sharing/{module}")
    (folder / f"{module}.py").write_text(source)
    run_program(folder, "examine", module, **environ)
    text = (folder / "results.json").read_text()
    assert "secret" not in text
    results = json.loads(text)
    found = {}
    for task in ast.parse(source).body:
        if ast.unparse(task).startswith(("@app.task", "@shared_task")):
            is_complete, hazards = results[f"{module}.{task.name}"]
            if place := ast.get_docstring(task):
                assert [Hazard(*each).expression for each in hazards] == [place], task.name
                found[task.name] = Hazard(*hazards[0])
            else:
                assert (is_complete, hazards) == (True, []), task.name
    return found


def test_hazards_and_harmless_habits(tmp_path: Path) -> None:
    found = check_tasks(tmp_path, "compared")
    line = load_program("sharing/compared").splitlines().index("    service.total = 0") + 1
    assert f"compared.py:{line}." in found["running_total"].text
    without_line = found["log_level"]
    assert "changes compared.logger.level in run after run. All tasks" in without_line.text
    assert without_line.cure(has_settings=True).endswith("add compared.logger.level to [worker] shared_places")
    assert "shared_places" not in without_line.cure(has_settings=False)


def test_ordered_ids_and_the_shared_loop_are_harmless_but_their_lookalikes_are_not(tmp_path: Path) -> None:
    found = check_tasks(tmp_path, "remembered")
    assert "give each run its own object" in found["timestamp_of_the_project"].cure(has_settings=True)
    cure = found["library_with_a_global_of_its_own"].cure(has_settings=True)
    assert cure.startswith("add mimetypes._db to [worker] shared_places, but only")
    assert "green runs would get each other's" in cure


def test_the_threads_of_a_run_are_followed_but_no_others(tmp_path: Path) -> None:
    check_tasks(tmp_path, "threads")


def test_only_a_global_session_is_shared(tmp_path: Path) -> None:
    hazard = check_tasks(tmp_path, "sessions")["in_global"]
    assert "uses the SQLAlchemy Session or Connection sessions.session, at " in hazard.text
    assert "use a scoped_session" in hazard.cure(has_settings=True)
    assert "greenworker: shared" not in hazard.cure(has_settings=True)


@pytest.mark.full
def test_a_reader_and_writer_in_a_global_are_a_single_connection(tmp_path: Path) -> None:
    assert list(check_tasks(tmp_path, "stream_pair")) == ["ask"]


@pytest.mark.packages
def test_connections_in_a_pool_of_peewee_are_no_shared_state(tmp_path: Path) -> None:
    packages = install("peewee-packages", ["peewee==4.5.6"])
    check_tasks(tmp_path, "peewee_pool", PYTHONPATH=os.pathsep.join(map(str, [tmp_path, REPOSITORY, packages])))


@pytest.mark.packages
@pytest.mark.parametrize("module", ["ordered_ids", "tenants"])
def test_libraries_that_rewrite_their_globals_in_each_run(tmp_path: Path, module: str) -> None:
    # The examination takes code outside a folder named "*-packages" for the project's.
    packages = install("rewriting-packages", ["--no-deps", *REWRITING_LIBRARIES])
    check_tasks(tmp_path, module, PYTHONPATH=os.pathsep.join(map(str, [tmp_path, REPOSITORY, packages])))


@pytest.mark.skipif(sys.version_info < (3, 15), reason="older versions have no lazy imports")
def test_lazy_imports_are_neither_triggered_nor_findings(tmp_path: Path) -> None:
    (tmp_path / "loud.py").write_text("import traceback; traceback.print_stack()")
    check_tasks(tmp_path, "lazy")


def test_tasks_that_share_a_helper_do_not_hide_each_other(tmp_path: Path) -> None:
    run_program(tmp_path, "common_helper")


@pytest.mark.skipif(sys.version_info < (3, 15), reason="older versions have no frozendict")
def test_a_read_only_container_hides_no_shared_state(tmp_path: Path) -> None:
    check_tasks(tmp_path, "read_only")


@pytest.mark.full
def test_common_libraries(tmp_path: Path, redis_url: str, postgresql_url: str) -> None:
    check_tasks(tmp_path, "clients", REDIS=redis_url, POSTGRESQL=postgresql_url.partition("?")[0])


@pytest.mark.full
def test_locks_in_the_local_memory_cache(tmp_path: Path) -> None:
    found = check_tasks(tmp_path, "cache_locks")
    assert "uses Django's local-memory cache as a lock, with cache.add(), at " in found["lock"].text


@pytest.mark.full
def test_state_that_is_left_in_a_pooled_connection(tmp_path: Path, postgresql_url: str) -> None:
    found = check_tasks(tmp_path, "returned_connections", POSTGRESQL=postgresql_url.partition("?")[0])
    assert "counts on getting the same one for execute(), at " in found["lock_across_commits"].text
    assert "greenworker: shared" not in found["lock_across_commits"].cure(has_settings=True)


def test_examination_bears_other_runs_threads_and_time_limits(tmp_path: Path) -> None:
    run_program(tmp_path, "promises")


def test_an_exception_can_leave_a_greenlet_that_is_older_than_the_run(tmp_path: Path) -> None:
    run_program(tmp_path, "suspended_greenlet")


@pytest.mark.full
def test_large_containers_are_not_copied(tmp_path: Path) -> None:
    run_program(tmp_path, "large_tables")


def test_clearing_a_place_covers_what_lies_below_it() -> None:
    places = ["api.token", "api.token.value", "api.token['a']", "api.tokens", "api"]
    assert [is_cleared(each, ["api.token"]) for each in places] == [True, True, True, False, False]
