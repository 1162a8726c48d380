"""The table of integrations agrees with the installed libraries, the settings and our own modules."""

import inspect
import re
from pkgutil import resolve_name

import pytest

from greenworker.integrations.catalog import INTEGRATIONS
from greenworker.integrations.registry import DECLINED, Registry
from greenworker.settings.worker import INTEGRATION_NAMES

# The job `packages` installs these for their own tests.
NOT_INSTALLED = {"mysql", "grpc", "pycurl", "ddtrace", "newrelic", "channels_redis", "paramiko", "asyncssh"}


def exists(name):
    """Return whether the name resolves, or its class assigns it to instances."""
    owner_name, attribute = re.fullmatch(r"(.+)[.:](\w+)", name).groups()
    owner = resolve_name(owner_name)
    return hasattr(owner, attribute) or attribute in inspect.unwrap(owner.__init__).__code__.co_names


@pytest.mark.parametrize("name", INTEGRATIONS)
def test_names_resolve(name):
    row = INTEGRATIONS[name]
    if name in NOT_INSTALLED:
        pytest.importorskip(row.module)
    resolve_name(row.module)
    assert Registry().admit(name)
    assert [each for each in row.optional_names if not exists(each)] == []
    if row.installer:
        assert callable(resolve_name(f"greenworker.integrations.{row.installer}"))


def test_the_setting_knows_every_name():
    assert sorted(INTEGRATIONS) == list(INTEGRATION_NAMES)


def test_a_missing_private_name_declines_with_one_warning(monkeypatch, caplog):
    monkeypatch.delattr("django.db.backends.base.base.BaseDatabaseWrapper._close")
    registry = Registry()
    assert [registry.admit("django") for _ in range(2)] == [False, False]
    assert registry.states == {"django": DECLINED}
    (warning,) = caplog.messages
    assert "'_close'" in warning
    assert INTEGRATIONS["django"].loss in warning
