"""Project claims: the same in all processes of a project, and distinct for separate copies of it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.app.project import project_name
from greenworker.protocol.claims import BY_NAME, CLAIM_HEADER, MAX_CLAIM_BYTES, NO_CODE, ProjectClaim, read_claim
from tests.support.programs import load_program
from tests.support.worker import environment

TASKS = load_program("project/tasks")


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/srv/shop/releases/7/shop/app.py", "/srv/shop/releases/*/shop/app.py"),
        ("/srv/shop-1.4.2/app.py", "/srv/shop-*/app.py"),
        ("/srv/20260314120000/app.py", "/srv/*/app.py"),
        ("/srv/2026-03-14/v2/app.py", "/srv/2026-03-14/*/app.py"),
        ("/srv/release-7/app.py", "/srv/*/app.py"),
        ("/home/ada/tutorial2/tasks.py", "/home/ada/tutorial2/tasks.py"),
        ("/srv/deployments/staging/app.py", "/srv/deployments/staging/app.py"),
        ("/home/ada/2/tasks.py", "/home/ada/2/tasks.py"),
    ],
)
def test_project_name_ignores_release_directories(path: str, name: str) -> None:
    assert project_name(path) == name


def claims(folder: Path, *command: str, **environ: str) -> list[ProjectClaim | None]:
    """Run a program in ``folder`` and return the claims that it prints for the four tasks."""
    told = subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env=environment(folder, environ),
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    return [read_claim({CLAIM_HEADER: None if line == "None" else line}) for line in told.stdout.splitlines()]


def test_claims_are_identical_however_project_is_started(tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(TASKS)
    imported = claims(tmp_path, "-c", "import tasks; tasks.told()")
    assert imported == claims(tmp_path, "tasks.py") == claims(tmp_path, "-m", "tasks")
    add, declared, constant, unknown = imported
    assert add is not None
    assert declared is not None
    assert add.project == declared.project == str(tmp_path / "tasks.py")
    assert add.code == constant.code != NO_CODE  # type: ignore[union-attr]
    assert declared.code == NO_CODE
    assert unknown == ProjectClaim(add.project, BY_NAME)


def test_no_claim_with_explicit_broker(tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(TASKS)
    url = f"sqlite:///{tmp_path}/other.db"
    assert claims(tmp_path, "tasks.py", GREENWORKER_BROKER_URL=url) == [None] * 4


def test_malformed_claim_header_is_ignored() -> None:
    for text in (
        None,
        1,
        ["x"],
        "",
        " ",
        "code",
        "code ",
        " project",
        "1 \0",
        "1 \udcff",
        "1 " + "x" * MAX_CLAIM_BYTES,
    ):
        assert read_claim({CLAIM_HEADER: text}) is None
    assert read_claim({CLAIM_HEADER: "1 /a b/c.py"}) == ProjectClaim("/a b/c.py", "1")
