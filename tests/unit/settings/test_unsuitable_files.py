"""What is named with -C, but is no file of settings."""

import os

import pytest

from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from greenworker.settings.early import find_surroundings


def test_a_pipe_is_refused_without_being_opened(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert find_surroundings(["-C", f"{tmp_path}/pipe", "--worker-user", "alice"], {}).user == "alice"
    for name in tmp_path / "pipe", "/dev/zero":
        with pytest.raises(SettingsError, match="expected a regular file"):
            load_settings(config_files=[name], environ={})


def test_a_large_file_is_refused(tmp_path):
    (tmp_path / "dump").write_text("line\n" * 300_000)
    with pytest.raises(SettingsError, match="at most 1,048,576 bytes, got 1,500,000"):
        load_settings(config_files=[tmp_path / "dump"], environ={})


def test_only_the_first_errors_are_shown(tmp_path):
    (tmp_path / "log").write_text("line\n" * 100)
    with pytest.raises(SettingsError) as caught:
        load_settings(config_files=[tmp_path / "log"], environ={})
    assert str(caught.value).splitlines()[20:] == ["and 80 more, which are not shown"]
