"""Tasks, signatures, results and Apps are pickled by name, and resolve to the unpickling process's own objects."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from greenworker import App
from tests.support.programs import load_program
from tests.support.worker import environment

SHOP = load_program("pickling/shop")
WRITE = load_program("pickling/write")
READ = load_program("pickling/read")


@pytest.mark.quick_cases("5")
@pytest.mark.parametrize("protocol", [2, pickle.HIGHEST_PROTOCOL])
def test_pickles_resolve_by_name_in_another_process(protocol: int, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)

    def run(program: str, given: bytes = b"") -> bytes:
        command = [sys.executable, "-c", program, str(protocol)]
        environ = environment(tmp_path, {})
        return subprocess.run(command, input=given, env=environ, stdout=subprocess.PIPE, timeout=30, check=True).stdout

    run(READ, run(WRITE))


def test_unpickling_with_unknown_app_name_raises(tmp_path: Path) -> None:
    program = "import pickle, sys; from greenworker import App; app = App('nowhere')\n"
    program += "text = pickle.dumps(app.AsyncResult('x')).replace(b'nowhere', b'neither')\npickle.loads(text)"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=environment(tmp_path, {}),
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert "pickled with the App 'neither', but this process has no App of that name" in done.stderr


def test_copied_task_has_independent_options() -> None:
    task = App("copies", set_as_current=False).task(max_retries=3)(lambda: None)
    copied = copy.copy(task)
    copied.max_retries = 17
    assert (task.max_retries, copied.max_retries) == (3, 17)


def test_function_names_in_stored_pickles_are_stable() -> None:
    task = App("stored", set_as_current=False).task(name="stored.nothing")(lambda: None)
    pickled = pickle.dumps(task, 0)
    assert b"greenworker.app.process\napp_again\n" in pickled
    assert b"greenworker.app.task\n_task_again\n" in pickled
