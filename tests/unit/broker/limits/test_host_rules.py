"""The sections ``[host PATTERN]``: which one applies, and what they refuse."""

import pytest

from greenworker.broker.limits.calls.rules import HostRules
from greenworker.errors import SettingsError
from greenworker.settings import load_settings

SECTIONS = """
[host *]
max_running = 4
[host *.internal]
max_running = 0
[host *.Example.org]
max_running = 8
shared = yes
[host api.example.org:8443]
rate_limit = 120/m
[host straße.example]
max_running = 1
[host [::1]:80]
max_running = 2
"""


def load(tmp_path, text):
    (tmp_path / "shop.ini").write_text(text)
    return load_settings(config_files=[tmp_path / "shop.ini"], environ={"STATE_DIRECTORY": str(tmp_path)})


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("shop.test:443", ("shop.test", 4, None)),
        ("SHOP.test.:80", ("shop.test", 4, None)),
        ("db.internal:80", None),
        ("api.example.org:443", ("*.example.org", 8, None)),
        ("api.example.org:8443", ("*.example.org", 8, 2.0)),  # each limit from its own section
        ("xn--strae-oqa.example:443", ("xn--strae-oqa.example", 1, None)),
        ("strasse.example:443", ("strasse.example", 4, None)),
        ("[::1]:80", ("[::1]:80", 2, None)),
        ("[::1]:81", ("[::1]", 4, None)),
    ],
)
def test_the_most_specific_pattern_applies(tmp_path, host, expected) -> None:
    limit = HostRules(load(tmp_path, SECTIONS).hosts).find(host)
    assert (limit and limit[:3]) == expected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[host https://api.example.org/v1]\nmax_running = 3", "leave out any scheme and path"),
        ("[host a.example, b.example]\nmax_running = 3", "expected one host name"),
        ("[host a.example:99999]\nmax_running = 3", "perhaps with a port"),
        ("[host a.example]\nrunning_scope = cluster", "running_scope has no effect by itself"),
        ("[host a.example]\nburst = 5", "burst has no effect by itself"),
        ("[host .a.example]\nmax_running = 1", "expected one host name or pattern"),
        ("[host a.example]\nmax_running = 2 per argument url", "bad value"),
    ],
)
def test_mistakes_name_their_line(tmp_path, text, problem) -> None:
    with pytest.raises(SettingsError, match=rf"shop.ini:2: .*{problem}"):
        load(tmp_path, text)


def test_sections_that_differ_only_in_case_are_refused(tmp_path) -> None:
    with pytest.raises(SettingsError, match=r"\[host A.example\] has the same hosts as \[host a.example\]"):
        load(tmp_path, "[host a.example]\nmax_running = 1\n[host A.example]\nmax_running = 2")
