"""constraints.txt, and the check of scripts/lock."""

import re
import shutil
import subprocess

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.lib.requirements import requirements
from tests.support.worker import REPOSITORY

SETUP = (REPOSITORY / "setup.cfg").read_text()


def for_python(version, lines):
    environment = {"python_version": version, "python_full_version": f"{version}.0"}
    return [each for each in map(Requirement, lines) if not each.marker or each.marker.evaluate(environment)]


@pytest.mark.parametrize("python", re.findall(r"Python :: (3\.\d+)", SETUP))
def test_each_requirement_is_locked_at_a_version_that_it_allows(python):
    _, *lines = (REPOSITORY / "constraints.txt").read_text().splitlines()
    locked = {each.name: str(each.specifier).removeprefix("==") for each in for_python(python, lines)}
    for each in for_python(python, requirements()):
        assert each.specifier.contains(locked[canonicalize_name(each.name)], prereleases=True), each


@pytest.mark.parametrize(("line", "code"), [("# a comment", 0), ('"six>=1.17",', 1)])
def test_check_fails_if_the_requirements_have_changed(tmp_path, line, code):
    shutil.copytree(REPOSITORY / "scripts", tmp_path / "scripts")
    shutil.copy(REPOSITORY / "constraints.txt", tmp_path)
    shutil.copy(REPOSITORY / "setup.cfg", tmp_path)
    groups = (REPOSITORY / "pyproject.toml").read_text()
    (tmp_path / "pyproject.toml").write_text(groups.replace("\ntest = [\n", f"\ntest = [\n    {line}\n"))
    assert subprocess.run([tmp_path / "scripts" / "lock", "--check"], timeout=60, check=False).returncode == code
