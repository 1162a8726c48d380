"""The format of [worker] environment_file, and what the file means for the settings."""

import io
import subprocess
from pathlib import Path

import pytest
from dotenv import dotenv_values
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
from greenworker.settings.ini import SERVICE_DIRECTORY, SourceFile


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


@settings(derandomize=True, max_examples=1_000)
@given(
    st.sampled_from(["", "'", '"']),
    st.lists(st.sampled_from([*"a n\n\\'\"`$#", "${B}", "\\\\"]), max_size=6).map("".join),
)
def test_a_line_that_python_dotenv_reads_differently_is_reported(quote, value):
    text = f"A={quote}{value}{quote}\nZ='last'\n"
    found = read(text)
    if not found.problems and "''" not in text and '""' not in text:
        assert bool(found.ambiguous) == (found.values != dotenv_values(stream=io.StringIO(text)))


def test_an_ambiguous_line_is_a_warning_with_its_place_and_without_its_value(tmp_path):
    (tmp_path / "shop.env").write_text('A=${HOST}/x\nB=pa$$word\nC=CORP\\hunter2\nD="hunter2\\n"\nE="a\\\\b"\n')
    loaded = load_settings(overrides={("worker", "environment_file"): f"{tmp_path}/shop.env"}, environ={})
    assert [each.text.split(": ")[0] for each in loaded.warnings] == [f"{tmp_path}/shop.env:{n}" for n in (1, 3, 4)]
    assert "hunter2" not in str(loaded.warnings)


def test_what_the_installer_writes_is_not_ambiguous():
    line = format_variable("A", "${HOST} `id` \\n")
    found = read_variables(SourceFile(SERVICE_DIRECTORY / "shop.env", f"{line}\nB='${{HOST}}'\nC=CORP\\svc\n"))
    assert [number for number, _ in found.ambiguous] == [3]


def test_a_missing_file_is_an_error(tmp_path):
    with pytest.raises(SettingsError, match=r"shop.env: cannot read: No such file.*\[worker\] environment_file"):
        load_settings(overrides={("worker", "environment_file"): f"{tmp_path}/shop.env"}, environ={})
