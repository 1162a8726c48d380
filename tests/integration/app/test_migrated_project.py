"""Celery's tutorial project (tests/support/tutorial) behaves the same after migrating to greenworker's App.

The migration changes the imports, and generates an INI file with ``print-config --import``.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.worker import REPOSITORY, Worker, environment, imported_ini

TUTORIAL = REPOSITORY / "tests" / "support" / "tutorial"
CHANGES = {
    "from celery import Celery": "from greenworker import App as Celery",
    "from celery import": "from greenworker import",
    "from celery.exceptions import": "from greenworker.errors import",
    "from celery.utils.log import get_task_logger": "from logging import getLogger as get_task_logger",
    'app.config_from_object("proj.celeryconfig")': "",
}
PRINTED = """\
add 8
mul 16
xsum 6
here 4 5
mail ['ann@example.org', 2, 'mail'] SUCCESS True
fetch no answer from example.org FAILURE True
fetch ConnectionError('no answer from example.org') True
linked 4
signature 5 2
"""
NOTED = [
    "proj.tasks.fetch FAILURE ConnectionError('no answer from example.org')",
    "proj.tasks.send_mail SUCCESS ['ann@example.org', 2, 'mail']",
]


def moved(source: str) -> str:
    for celerys, ours in CHANGES.items():
        source = source.replace(celerys, ours)
    return source


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", pytest.param("rabbitmq", marks=pytest.mark.full)])
def test_migrated_project_gives_same_results(broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    sources = {path.relative_to(TUTORIAL): path.read_text() for path in TUTORIAL.rglob("*.py")}
    urls = {
        "CELERY_BROKER_URL": request.getfixturevalue(f"{broker}_url"),
        "CELERY_RESULT_BACKEND": request.getfixturevalue("redis_url"),
    }
    ini = imported_ini(tmp_path, "proj", {"PYTHONPATH": str(TUTORIAL), **urls})
    for path, source in sources.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(moved(source))
    (tmp_path / "proj" / "celeryconfig.py").unlink()
    environ = {"NOTES": str(tmp_path / "notes"), "GREENWORKER_CONFIG": str(ini)}
    with Worker(tmp_path, arguments=["-C", str(ini), "-Q", "celery,mail"], environ=environ) as worker:
        client = subprocess.run(
            [sys.executable, "client.py"],
            cwd=tmp_path,
            env=environment(tmp_path, environ),
            capture_output=True,
            text=True,
            timeout=50,
            check=False,
        )
        assert client.stdout == PRINTED, client.stderr
        notes = tmp_path / "notes"
        wait_until(lambda: notes.exists() and len(notes.read_text().splitlines()) == len(NOTED), 10.0, "the notes")
        assert sorted(notes.read_text().splitlines()) == NOTED
        assert worker.stop() == 0
