"""Any task name can be written into an INI file, and means only itself there."""

import pytest

from greenworker.base.patterns import matches, pattern_for
from greenworker.settings import load_settings
from greenworker.settings.combining import matching_sections

NAMES = [
    "Send Email",
    "Send  Email",
    " a ",
    "a*",
    "ab",
    "a?",
    "[a]",
    "a",
    "a]",
    "a] # b",
    "a, b",
    "a\tc",
    "día",
    "[!a]",
]


@pytest.mark.parametrize("kind", ["task", "limit"])
def test_the_section_for_a_name_applies_to_no_other(tmp_path, kind):
    setting = {"task": "time_limit = 1m", "limit": "max_running = 2"}[kind]
    for name in NAMES:
        (tmp_path / "a.ini").write_text(f"[{kind} {pattern_for(name)}]\n{setting}\n")
        sections = getattr(load_settings(config_files=(tmp_path / "a.ini",), environ={}), f"{kind}s")
        assert [each for each in NAMES if matching_sections(sections, each).patterns] == [name]


def test_ordinary_names_are_written_as_they_are():
    assert [pattern_for(name) for name in ("shop.add", "Send Email")] == ["shop.add", "Send Email"]


def test_a_name_with_brackets_matches_itself():
    assert matches("report[daily]", "report[daily]")
    assert not matches("report[weekly]", "report[daily]")
