"""The files of several services in one directory: finding one by name, and the drop-ins that each reads."""

import pytest

from greenworker.errors import SettingsError
from greenworker.settings import ini, load_settings, overridden


@pytest.fixture
def etc(tmp_path, monkeypatch):
    """The directory of the services shop and mail. The test runs in a project that has a package named shop."""
    directory = tmp_path / "etc"
    for each in "conf.d", "shop.ini.d":
        (directory / each).mkdir(parents=True)
    for name in "shop", "mail":
        (directory / f"{name}.ini").write_text(f"[worker]\nqueues = {name}\n")
    for module in ini, overridden:
        monkeypatch.setattr(module, "SERVICE_DIRECTORY", directory)
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path)
    return directory


def load(name):
    return load_settings(config_files=[name], environ={"HOME": "/nowhere"})


def test_a_name_stands_for_the_file_of_that_service(etc):
    assert load("shop").worker.queues == ("shop",)
    assert load_settings(environ={"GREENWORKER_CONFIG": "mail"}).worker.queues == ("mail",)


def test_a_file_of_that_name_comes_first(etc, tmp_path):
    (tmp_path / "mail").write_text("[worker]\nqueues = local\n")
    assert load("mail").worker.queues == ("local",)


def test_own_drop_ins_override_the_shared_ones_and_reach_no_other_service(etc):
    (etc / "conf.d" / "zz-all.ini").write_text("[worker]\nconcurrency = 5\nnice = 3\n")
    (etc / "shop.ini.d" / "10-more.ini").write_text("[worker]\nconcurrency = 9\n")
    shop, mail = load("shop"), load("mail")
    assert (shop.worker.concurrency, shop.worker.nice, mail.worker.concurrency) == (9, 3, 5)
    assert shop.warnings == mail.warnings == ()


@pytest.mark.parametrize("name", ["shop.ini", "10-shop.ini", "shop-queues.ini"])
def test_a_shared_drop_in_that_is_named_after_one_service_gets_a_warning(etc, name):
    (etc / "conf.d" / name).write_text("[worker]\nqueues = orders\n")
    [warning] = load("mail").warnings
    assert f"move it to {etc}/shop.ini.d/" in str(warning)
    (etc / "mail.ini").unlink()
    assert load("shop").warnings == ()


def test_an_environment_file_that_only_systemd_reads_gets_a_warning(etc):
    (etc / "shop.env").write_text("KEY=1\n")
    [warning] = load("shop").warnings
    assert f"environment_file = {etc}/shop.env" in warning.fix
    (etc / "shop.ini").write_text(f"[worker]\nenvironment_file = {etc}/shop.env\n")
    assert load("shop").warnings == ()


def test_a_misspelled_name_lists_the_services(etc):
    with pytest.raises(SettingsError, match="are mail, shop"):
        load("shpo")


def test_a_user_that_the_unit_does_not_have_gets_a_warning(etc, monkeypatch):
    (etc / "shop.ini").write_text("[worker]\nuser = www-data\n")
    monkeypatch.setenv("USER", "alice")
    assert load("shop").warnings == ()
    monkeypatch.setenv("GREENWORKER_INSTANCE", "shop")
    [warning] = load("shop").warnings
    assert "runs as alice" in warning.text
