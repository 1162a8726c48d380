"""What ``greenworker service install --dry-run`` would write. tests/systemd has the real installation."""

import os
import pwd
import shlex
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from greenworker.cli import main
from greenworker.cli.installer import celery_unit, files, plan, texts
from greenworker.cli.installer.old_workers import OldCommand
from greenworker.errors import UsageError
from greenworker.settings import load_settings
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import SourceFile

USER = pwd.getpwuid(os.getuid()).pw_name


class Preview:
    """The output of a dry run."""

    def __init__(self, code, captured, folder):
        self.code, self.errors, self._folder = code, captured.err, folder
        parts = (part.split(" <==\n") for part in captured.out.split("==> ")[1:])
        self.files = {path.rpartition("/")[2]: text for path, text in parts}

    @property
    def settings(self):
        (self._folder / "preview.ini").write_text(self.files["shop.ini"])
        overrides = {("worker", "environment_file"): os.devnull}
        return load_settings(config_files=[self._folder / "preview.ini"], overrides=overrides, environ={})

    @property
    def variables(self):
        return read_variables(SourceFile(self._folder, self.files["shop.env"])).values


@pytest.fixture
def install(tmp_path, monkeypatch, capsys):
    """Run the command in ``tmp_path``, on a machine whose /etc is empty."""
    for name in [name for name in os.environ if name.startswith("GREENWORKER_") or plan.PROJECT_VARIABLES.match(name)]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plan, "SERVICE_DIRECTORY", tmp_path / "etc")
    monkeypatch.setattr(files, "UNIT_DIRECTORY", tmp_path / "units")
    umask = os.umask(0o022)

    def run(*arguments, user=("--user", USER)):
        code = main.run(["service", "install", "shop", "--dry-run", *user, *arguments])
        return Preview(code, capsys.readouterr(), tmp_path)

    yield run
    os.umask(umask)


@pytest.fixture
def from_unit(install, tmp_path, monkeypatch):
    """Install from a unit that runs these commands. ``project`` is what print-config, which needs a process, would say.

    tests/systemd shows how the commands are found.
    """

    def run(*lines, project=""):
        commands = [OldCommand(shlex.split(line), "root", str(tmp_path), {}) for line in lines]
        printed = subprocess.CompletedProcess([], 0, f"[worker]\n{project}\n", "")
        monkeypatch.setattr(celery_unit, "add_unit", lambda plan, name: celery_unit.add_commands(plan, name, commands))
        if project is not None:
            monkeypatch.setattr(celery_unit, "run_as_service", lambda *_: printed)
        return install("--from", "celery.service")

    return run


def test_flags_become_a_short_ini_file_and_nothing_is_written(install, tmp_path):
    preview = install("-A", "proj", "-Q", "mail,hooks", "--thread-safe", "-c", "100", "-B", "--umask", "027")
    assert list(tmp_path.iterdir()) == []
    worker = preview.settings.worker
    assert (worker.app, worker.queues, worker.concurrency) == ("proj", ("mail", "hooks"), 100)
    assert (worker.directory, worker.user, worker.processes) == (str(tmp_path), USER, 1)
    assert preview.settings.task.thread_safe
    assert preview.settings.beat.enabled
    assert preview.settings.log.format == "text"
    assert "UMask=0027" in preview.files["20-install.conf"]


def test_an_invalid_flag_is_refused(install):
    preview = install("-A", "proj", "-c", "many")
    assert (preview.code, preview.files) == (78, {})
    assert "[worker] concurrency" in preview.errors


def test_an_ambiguous_environment_file_is_refused(install, tmp_path):
    (tmp_path / ".env").write_text("A=1\nLOGIN=CORP\\svc\n")
    preview = install("-A", "proj", "--environment-file", ".env")
    assert (preview.code, preview.files) == (78, {})
    assert f"{tmp_path}/.env:2: python-dotenv and systemd read the backslashes in LOGIN" in preview.errors


def test_a_directory_of_root_needs_an_explicit_user(install):
    preview = install("-A", "proj", "--workdir", "/usr", user=())
    assert preview.code == 64
    assert "--user root" in preview.errors


def test_a_symlink_stays_one(install, tmp_path):
    (tmp_path / "release").mkdir()
    (tmp_path / "current").symlink_to("release")
    assert install("-A", "proj", "--workdir", "current").settings.worker.directory == str(tmp_path / "current")


def test_a_script_that_has_resolved_the_symlink_gets_it_back(install, tmp_path, monkeypatch):
    (tmp_path / "releases/1").mkdir(parents=True)
    (tmp_path / "current").symlink_to("releases/1")
    monkeypatch.chdir("releases/1")
    Path(".env").symlink_to(tmp_path / "shared.env")
    Path(".env").touch()
    preview = install("-A", "proj", "--environment-file", ".env")
    assert preview.settings.worker.directory == str(tmp_path / "current")
    assert f"environment_file = {tmp_path}/current/.env" in preview.files["shop.ini"]


def test_sudo_does_not_hide_the_symlink(install, tmp_path, monkeypatch):
    (tmp_path / "release").mkdir()
    (tmp_path / "live").symlink_to("release")
    monkeypatch.chdir("release")
    with subprocess.Popen(
        ["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PWD": f"{tmp_path}/live"}
    ) as sudo:
        sudo.stdin.write(b"started\n")
        sudo.stdin.flush()
        sudo.stdout.readline()
        monkeypatch.setattr(os, "getppid", lambda: sudo.pid)
        assert install("-A", "proj").settings.worker.directory == str(tmp_path / "live")


def test_secrets_are_masked_and_stay_out_of_the_unit(install, monkeypatch):
    monkeypatch.setenv("CELERY_RESULT_BACKEND", "redis://:hunter2@host/1")
    monkeypatch.setenv("CELERY_TOKEN", "hunter2")
    preview = install("-A", "proj", "-b", "redis://:hunter2@host/0")
    assert "hunter2" not in str(preview.files) + preview.errors
    assert set(preview.variables) == {"CELERY_RESULT_BACKEND", "CELERY_TOKEN"}


def test_the_settings_of_a_file_are_taken_and_flags_override_them(install, tmp_path):
    (tmp_path / "mine.ini").write_text("[worker]\napp = proj\nnice = 2\n[worker mail]\n[worker export]\n")
    settings = install("-C", "mine.ini", "--worker-nice", "5").settings
    assert (settings.worker.app, settings.worker.nice, list(settings.workers)) == ("proj", 5, ["mail", "export"])


def test_an_ini_file_that_was_written_by_hand_stays_and_names_the_user(install, tmp_path):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "shop.ini").write_text("[worker]\napp = proj\n")
    assert f"directory = {tmp_path}\n  user = {USER}" in install("-A", "other").errors
    (tmp_path / "etc" / "shop.ini").write_text(f"[worker]\napp = proj\ndirectory = {tmp_path}\nuser = daemon\n")
    preview = install("-A", "other")
    assert set(preview.files) == {"greenworker@.service", "10-install.conf"}
    assert "User=daemon" in preview.files["10-install.conf"]
    assert "EnvironmentFile=" not in preview.files["10-install.conf"]
    assert "Your flags do not change it" in preview.errors
    assert "ProtectHome=yes" in preview.errors


def test_the_units_own_account_keeps_its_writable_home(install, monkeypatch):
    assert "HOME=/usr/sbin" in install("-A", "proj", user=("--user", "daemon")).files["10-install.conf"]
    monkeypatch.setattr(texts, "SERVICES_STATE", Path("/usr/sbin"))
    assert "HOME=" not in install("-A", "proj", user=("--user", "daemon")).files["10-install.conf"]


def test_the_template_of_an_older_version_stays(install, tmp_path):
    (tmp_path / "units").mkdir()
    (tmp_path / "units" / "greenworker@.service").write_text("[Service]\nPrivateUsers=yes\n")
    preview = install("-A", "proj")
    assert "greenworker@.service" not in preview.files
    assert "not the unit of this version" in preview.errors


def test_each_node_of_celery_multi_becomes_a_named_worker(from_unit):
    command = "multi start a b c -A proj -c:a 3 -Q:b,c mail -P:c gevent -l:c debug"
    preview = from_unit(command, project="queues = main")
    workers = preview.settings.workers
    found = {name: (each.queues, each.concurrency, each.isolation, each.pool) for name, each in workers.items()}
    assert found == {
        "a": (("main",), 3, None, None),
        "b": (("mail",), None, None, None),
        "c": (("mail",), None, None, "gevent"),
    }
    assert "Left out [log] level of the node c" in preview.errors


@pytest.mark.parametrize(
    ("command", "project", "concurrency", "pool"),
    [
        ("-A proj worker", "", None, None),
        ("-A proj worker", "concurrency = 3", None, None),
        ("--app=proj worker -P prefork --autoscale 9,2", "", None, None),
        ("-A proj worker -P gevent -c 500", "", "500", "gevent"),
        ("-A proj worker -P threads -c 20", "", "20", "threads"),
    ],
)
def test_only_the_units_own_pool_and_concurrency_are_written(from_unit, command, project, concurrency, pool):
    preview = from_unit(command, project=project)
    values = dict(line.split(" = ") for line in preview.files["shop.ini"].splitlines() if " = " in line)
    assert (values["app"], values.get("concurrency"), values.get("pool")) == ("proj", concurrency, pool)
    assert "isolation" not in values


def test_each_command_becomes_a_named_worker(from_unit):
    workers = from_unit("-A proj worker -Q mail", "-A proj worker -Q hooks -n %h", "-A proj worker").settings.workers
    queues = {name: each.queues for name, each in workers.items()}
    assert queues == {"worker1": ("mail",), "worker2": ("hooks",), "worker3": ("celery",)}


def test_what_cannot_be_carried_over_is_named(from_unit):
    preview = from_unit("-A proj worker -B -O fair --tenant=hunter2 --purge -f /log", "-A proj flower")
    for text in "-B,", "-O:", "--tenant,", "--purge:", "runs as root", "the log file", "'celery flower'":
        assert text in preview.errors
    assert "hunter2" not in preview.errors
    assert not preview.settings.beat.enabled
    assert "[beat]" not in preview.files["shop.ini"]  # the note says to add it


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["-A proj beat"], "got 'celery beat'"),
        (["worker"], "add -A"),
        (["-A proj worker", "-A other worker"], "different apps"),
    ],
)
def test_a_unit_that_cannot_be_understood_is_refused(from_unit, commands, expected):
    preview = from_unit(*commands)
    assert (preview.code, preview.files) == (64, {})
    assert expected in preview.errors


@pytest.mark.full
def test_named_workers_get_the_projects_own_queues(from_unit, tmp_path):
    (tmp_path / "proj.py").write_text(
        "from celery import Celery\napp = Celery()\napp.conf.update(worker_concurrency=3, task_default_queue='main')\n"
    )
    preview = from_unit("multi start a b -A proj", project=None)
    assert [each.queues for each in preview.settings.workers.values()] == [("main",), ("main",)]
    assert "concurrency" not in preview.files["shop.ini"]


def test_the_lines_of_an_old_unit_are_copied_as_systemd_reads_them():
    lines = [
        ("Unit", "After", "redis.service"),
        ("Service", "CPUQuota", "150%"),
        ("Service", "MemoryMax", "1G"),
        ("Service", "SupplementaryGroups", "old"),
        ("Service", "LoadCredential", "key:%h/key"),
        ("Unit", "After", ""),  # a drop-in follows
        ("Service", "MemoryMax", ""),
        ("Service", "SupplementaryGroups", ""),
        ("Service", "SupplementaryGroups", "new"),
    ]
    unit = SimpleNamespace(name="celery.service", lines=lambda: lines, properties={"RuntimeDirectory": []})
    service = plan.ServicePlan("shop")
    celery_unit._add_unit_lines(service, unit)
    assert service.unit == {"Unit": ["After=redis.service"], "Service": ["CPUQuota=150%", "SupplementaryGroups=new"]}
    [note] = service.notes
    assert note.startswith("Left out these lines of celery.service: LoadCredential=.")


@pytest.mark.skipif(Path("/run/systemd/system").is_dir(), reason="this machine runs systemd")
def test_from_without_systemd_does_not_advise_a_dry_run():
    with pytest.raises(UsageError, match="run it on that unit's machine"):
        celery_unit.add_unit(plan.ServicePlan("shop"), "celery.service")
