"""The table of integrations agrees with the installed libraries and our own modules."""

from pkgutil import resolve_name

import django
import pytest

from greenworker.base.catalog.guard import first_missing
from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.integrations.registry import DECLINED, Registry

# The job `packages` installs these for their own tests.
NOT_INSTALLED = {"mysql", "grpc", "pycurl", "ddtrace", "newrelic", "channels_redis", "urllib3_future_hosts"}


@pytest.mark.parametrize("name", INTEGRATIONS)
def test_names_resolve(name):
    row = INTEGRATIONS[name]
    if name in NOT_INSTALLED:
        pytest.importorskip(row.module)
    resolve_name(row.module)
    assert Registry().admit(name)
    assert first_missing(row.optional_names) == ""
    if row.installer:
        assert callable(resolve_name(f"greenworker.integrations.{row.installer}"))


def test_a_missing_private_name_declines_with_one_warning(monkeypatch, caplog):
    monkeypatch.delattr("django.db.backends.base.base.BaseDatabaseWrapper._close")
    registry = Registry()
    assert [registry.admit("django") for _ in range(2)] == [False, False]
    assert registry.states == {"django": DECLINED}
    (warning,) = caplog.messages
    assert "BaseDatabaseWrapper._close" in warning
    assert f"django {django.__version__} (tested: django 4.1 to" in warning
    assert INTEGRATIONS["django"].loss in warning
