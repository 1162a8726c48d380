"""A project whose tests make warnings errors can install greenworker, and with it eventlet."""

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.tiers import quick_only
from tests.support.worker import REPOSITORY

pytest_plugins = ["pytester"]
STRICT = "-ofilterwarnings=error"


@pytest.fixture(params=["eventlet", pytest.param("sentry_sdk", marks=pytest.mark.packages)])
def library(request, monkeypatch):
    path = str(REPOSITORY)
    if request.param == "sentry_sdk":  # version 3 no longer imports eventlet
        path += f":{install('sentry-sdk-2', ['sentry-sdk==2.*', 'cryptography'])}"
    monkeypatch.setenv("PYTHONPATH", path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("LIBRARY", request.param)
    return request.param


@pytest.mark.parametrize(
    ("importer", "option"),
    quick_only(
        [
            ("conftest", STRICT),
            ("conftest", "-Werror"),
            ("other_plugin", STRICT),
            ("test_module", STRICT),
            (None, "-Werror"),
        ],
        ("conftest", "-Werror"),
    ),
)
def test_only_eventlets_warnings_are_ignored(pytester, library, importer, option):
    pytester.makepyfile(test_it=load_program("testing_plugin/strict_warnings"), other_plugin="")
    if importer:
        pytester.makepyfile(**{importer: f"import {library}"})
    result = pytester.runpytest_subprocess("-p", "greenworker.testing.plugin", "-p", "other_plugin", option, timeout=90)
    assert result.ret == pytest.ExitCode.OK
    result.assert_outcomes(passed=2, warnings=0)
