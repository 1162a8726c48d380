"""Installed data files: the manual, man pages, shell completion and the systemd unit."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from greenworker.cli.main import COMMANDS
from tests.support.worker import REPOSITORY

COMPLETE = """
source share/bash-completion/completions/greenworker
COMP_WORDS=(greenworker "$@") COMP_CWORD=$#
_shtab_greenworker greenworker "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD-1]}"
printf '%s\\n' "${COMPREPLY[@]}"
"""


def installed() -> Mapping[Path, Path]:
    """Map each installed path of ``[options.data_files]`` to its source file."""
    setup = configparser.ConfigParser(interpolation=None)
    setup.optionxform = str  # type: ignore[assignment,method-assign]
    setup.read(REPOSITORY / "setup.cfg")
    found = {}
    for folder, patterns in setup["options.data_files"].items():
        for pattern in patterns.split(", "):
            matching = {Path(folder, path.name): path for path in REPOSITORY.glob(pattern)}
            assert matching, f"{pattern} matches nothing"
            found |= matching
    return found


def test_all_files_are_installed() -> None:
    files = {path for folder in ("conf", "share", "systemd") for path in (REPOSITORY / folder).rglob("*")}
    assert {path for path in files if path.is_file()} <= {*installed().values()}


def test_manual_links_point_to_installed_files() -> None:
    places = installed()
    for place, source in places.items():
        if source.suffix == ".md":
            for link in re.findall(r"\]\((?!https?:)([^)#\s]+)", source.read_text()):
                assert Path(os.path.normpath(place.parent / link)) in places, f"{source}: {link}"


def test_description_has_no_relative_links_which_pypi_cannot_resolve() -> None:
    [name] = re.findall(r"^long_description = file: (.+)", (REPOSITORY / "setup.cfg").read_text(), re.MULTILINE)
    assert re.findall(r"\]\((?!https://)[^)]*", (REPOSITORY / name).read_text()) == []


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ([""], list(COMMANDS)),
        (["worker", "--proc"], ["--processes"]),
        (["worker", "-P", ""], ["gevent", "eventlet", "threads", "solo"]),
        (["control", "pool_"], ["pool_grow", "pool_shrink", "pool_restart"]),
    ],
)
def test_bash_completes_commands_flags_and_choices(words: list[str], expected: list[str]) -> None:
    command = ["bash", "-c", COMPLETE, "bash", *words]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=10, check=True)
    assert done.stdout.split() == expected


@pytest.mark.packages
@pytest.mark.timeout(600)
def test_wheel_builds_and_works() -> None:
    done = subprocess.run(
        ["scripts/package", sys.executable], check=False, cwd=REPOSITORY, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stderr
    assert "py3-none-any.whl" in done.stdout
