"""The format of [worker] environment_file, and what the file means for the settings."""

import subprocess
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greenworker.errors import SettingsError
from greenworker.settings import load_settings
from greenworker.settings.environment_file import (
    format_variable,
    has_variables,
    read_variables,
    with_variables,
    without_variables,
)
from greenworker.settings.ini import SourceFile


def read(text):
    return read_variables(SourceFile(Path("shop.env"), text))


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=plain", "plain"),
        ("  export A = with spaces  ", "with spaces"),
        ("A=", ""),
        ("A=p#ss$word%n'x", "p#ss$word%n'x"),
        ("A=${HOME}/bin", "${HOME}/bin"),
        (r"A='a \ $b # c'  # a comment", r"a \ $b # c"),
        (r'A="a \" \$b \\ \n"', r'a " $b \ \n'),
        ('A="two\nlines"', "two\nlines"),
        ("A=con\\\ntinued", "continued"),
        ("A=1\nA=2", "2"),
    ],
)
def test_values_are_read_as_systemd_reads_them(line, value):
    found = read(f"# a comment\n; another\n\n{line}\nB=next")
    assert (found.values, found.problems) == ({"A": value, "B": "next"}, [])


@pytest.mark.parametrize("line", ["hunter2", "A='hunter2", 'A="hunter2" more', "1A=hunter2", "A=hunter2 # why", "A=\0"])
def test_a_mistake_is_reported_by_line_and_without_the_value(line):
    found = read(f'B="two\nlines"\n{line}\nC=last\n')
    [(number, text)] = found.problems
    assert number == 3
    assert "hunter2" not in text
    assert found.values["C"] == "last"


@settings(derandomize=True, max_examples=200)
@given(st.text(st.sampled_from("a \t\n\\'\"`$%#=é")))
def test_a_written_value_is_read_back(value):
    found = read(format_variable("A", value) + "\n")
    assert (found.values, found.problems) == ({"A": value}, [])


def test_a_shell_reads_the_same_value():
    value = """it's "$HOME" `id` \\n 100% #1"""
    script = f'{format_variable("A", value)}; printf %s "$A"'
    assert subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout == value


def test_variables_can_be_taken_back():
    original = {"A": "outer", "KEPT": "1"}
    applied = with_variables(original, {"A": "file", "B": "file"})
    assert (applied["A"], applied["B"]) == ("file", "file")
    assert has_variables({**applied, "A": "changed by an agent"}, {"A": "file", "B": "file"})
    assert not has_variables(applied, {"A": "file"})
    assert not has_variables(applied, {})
    assert without_variables(applied) == original


def test_senders_get_the_settings_in_the_file(tmp_path):
    (tmp_path / "shop.env").write_bytes(b"\xef\xbb\xbfGREENWORKER_BROKER_URL=redis://file/0\r\n")
    (tmp_path / "shop.ini").write_text(f"[worker]\nenvironment_file = {tmp_path}/shop.env\n")
    loaded = load_settings(config_files=[tmp_path / "shop.ini"], environ={"GREENWORKER_BROKER_URL": "redis://shell/0"})
    assert loaded.broker.url == ("redis://file/0",)


def test_a_reference_to_another_variable_gets_a_warning(tmp_path):
    (tmp_path / "shop.env").write_text('A=${HOST}/x\nB=\'${HOST}\'\nC=pa$$word\nD="${HOST}"\nE="\\${HOST}"\n')
    [warning] = load_settings(overrides={("worker", "environment_file"): f"{tmp_path}/shop.env"}, environ={}).warnings
    assert "in A, D is not expanded" in warning.text


def test_a_missing_file_is_an_error(tmp_path):
    with pytest.raises(SettingsError, match=r"shop.env: cannot read: No such file.*\[worker\] environment_file"):
        load_settings(overrides={("worker", "environment_file"): f"{tmp_path}/shop.env"}, environ={})
