"""What counts as a change of the code that a task's runs have entered."""

import importlib
import sys
import time
from importlib.machinery import PathFinder

import pytest
from greenworker.isolation.placement import footprints
from greenworker.isolation.placement.footprints import RunningCode

from greenworker.sharing.source import ProjectCode


@pytest.fixture
def packages(tmp_path, monkeypatch):
    """A folder with the distribution Shop-Client 1.0, whose package ``shopclient`` is imported."""
    folder = tmp_path / "site-packages"
    (folder / "shop_client-1.0.dist-info").mkdir(parents=True)
    (folder / "shop_client-1.0.dist-info/RECORD").write_text("shopclient.py,,\n")
    (folder / "shopclient.py").touch()
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(footprints, "STARTED_AT", time.time() + 1_000)
    importlib.import_module("shopclient")
    yield folder
    del sys.modules["shopclient"]
    restart()


def restart(*task_modules):
    footprints._installed.cache_clear()
    footprints._distributions_of.cache_clear()
    return RunningCode(ProjectCode(task_modules), "1")


def test_package_counts_by_its_version(packages):
    footprint = restart().footprint_of(["shopclient", "json.decoder", "greenworker.signals", "<generated>"])
    assert list(footprint) == ["the package shop_client"]
    assert not restart().find_change(footprint)
    (packages / "shop_client-1.0.dist-info").rename(packages / "shop_client-1.1.dist-info")
    assert restart().find_change(footprint) == "the package shop_client"


@pytest.mark.parametrize(
    ("record", "is_changed"),
    [("shopclient.py,sha256=new,9\n", True), ("../../bin/shop.py,sha256=x,9\nshopclient.py,,", False)],
)
def test_package_may_change_without_a_new_version(packages, record, is_changed):
    footprint = restart().footprint_of(["shopclient"])
    (packages / "shop_client-1.0.dist-info/RECORD").write_text(record)
    assert bool(restart().find_change(footprint)) == is_changed


def test_installed_project_counts_by_its_files(packages):
    footprint = restart("shopclient").footprint_of(["shopclient"])
    assert not restart().find_change(footprint)
    (packages / "shopclient.py").write_text("key = None")
    assert restart().find_change(footprint) == "shopclient"


def test_worker_with_old_code_does_not_vouch_for_the_files_of_a_later_deploy(packages, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(footprints, "STARTED_AT", time.time() - 60)
        footprint = restart("shopclient").footprint_of(["shopclient"])
    assert restart().find_change(footprint) == "shopclient"


def test_package_without_sources_may_change_without_a_new_version(packages):
    record = packages / "shop_client-1.0.dist-info/RECORD"
    record.write_text("shopclient.pyc,sha256=old,9\n")
    footprint = restart().footprint_of(["shopclient"])
    assert not restart().find_change(footprint)
    record.write_text("shopclient.pyc,sha256=new,9\n")
    assert restart().find_change(footprint) == "the package shop_client"


class EditableFinder:
    """Like the import hook of ``pip install --editable``."""

    def __init__(self, folder):
        self.folder = folder

    def find_spec(self, name, path, target=None):
        return PathFinder.find_spec(name, [str(self.folder)]) if name == "shoplib" else None


@pytest.mark.parametrize("module", ["shoplib", "shoplib.api"])
@pytest.mark.parametrize("suffix", [".py", ".pyc"])
def test_library_that_only_a_run_imports_is_found_before_its_import(tmp_path, monkeypatch, module, suffix):
    (tmp_path / "shoplib").mkdir()
    files = [tmp_path / f"shoplib/{name}{suffix}" for name in ("__init__", "api")]
    for file in files:
        file.write_text("old")
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, EditableFinder(tmp_path)])
    monkeypatch.setattr(footprints, "STARTED_AT", time.time() + 1_000)
    footprint = restart().renew({module: ""})
    assert not restart().find_change(footprint)
    assert not restart().has_edited(footprint)
    for file in files:
        file.write_text("new")
    assert restart().find_change(footprint) == module
    assert restart().has_edited(footprint)
    assert "shoplib" not in sys.modules


@pytest.mark.parametrize("checksum", ["0e77d2c4", "missing"], ids=["now", "0.10.0"])
def test_code_that_cannot_be_found_counts_as_neither_unchanged_nor_edited(checksum):
    assert restart().find_change({"shoplib": checksum}) == "shoplib"
    assert not restart().has_edited({"shoplib": checksum})
