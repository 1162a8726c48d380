"""A concurrency of ``auto`` is one per core where Celery takes it, and is refused everywhere else."""

import subprocess
import sys

import celery
import pytest

from greenworker.base.resources import cpu_count
from tests.support.worker import environment, run

pytestmark = pytest.mark.skipif(celery.VERSION[:2] < (5, 7), reason="Celery takes auto from 5.7 on")

CELERY = """
from celery import Celery
app = Celery("shop", broker="redis://localhost")
app.conf.worker_concurrency = {setting!r}
@app.task({option})
def mail(): pass
"""
OWN_APP = "from greenworker import App\napp = App('shop')\n"
OLD_CELERY = "import celery\ncelery.VERSION, celery.__version__ = (5, 6, 3), '5.6.3'\n"


def project(setting=None, option=""):
    return CELERY.format(setting=setting, option=option)


def check(folder, source, *flags, ini=""):
    (folder / "shop.py").write_text(source)
    (folder / "shop.ini").write_text(ini)
    return run(folder, "check-config", "--import", "-A", "shop:app", "-C", "shop.ini", *flags)


@pytest.mark.quick_cases("flag")
@pytest.mark.parametrize(
    ("source", "flags"),
    [
        pytest.param(project(9), ["-c", "auto"], id="flag"),
        pytest.param(project(), ["-c", "AUTO", "-P", "gevent"], id="gevent"),
        pytest.param(project("auto"), [], id="setting"),
    ],
)
def test_it_is_one_per_core_where_celery_takes_it(tmp_path, source, flags):
    done = check(tmp_path, source, *flags)
    assert done.returncode == 0, done.stderr
    assert f", {cpu_count()} slots" in done.stdout


@pytest.mark.quick_cases("option")
@pytest.mark.parametrize(
    ("source", "flags", "ini", "reason"),
    [
        pytest.param(project(), ["--thread-safe"], "", "--thread-safe", id="thread-safe"),
        pytest.param(project(), ["--isolation", "green"], "", "isolation = green", id="green"),
        pytest.param(project(), [], "[task shop.*]\nisolation = green", "isolation = green", id="section"),
        pytest.param(project(), [], "[task shop.*]\nthread_safe = yes", "--thread-safe", id="safe section"),
        pytest.param(project(option="isolation='green'"), [], "", "isolation = green", id="option"),
        pytest.param(project(), ["--only", "mail", "--thread-safe"], "[worker mail]", "--thread-safe", id="named"),
        pytest.param(OWN_APP, [], "", "only in a Celery project", id="own App"),
        pytest.param(OLD_CELERY + project(), [], "", "this is Celery 5.6.3", id="old Celery"),
    ],
)
def test_elsewhere_the_flag_is_refused(tmp_path, source, flags, ini, reason):
    done = check(tmp_path, source, "-c", "auto", *flags, ini=ini)
    assert done.returncode == 78
    assert "-c auto: expected a number" in done.stderr
    assert reason in done.stderr


@pytest.mark.full
def test_the_projects_setting_is_refused_beside_green_tasks_unless_a_number_overrides_it(tmp_path):
    refused = check(tmp_path, project("auto"), "--thread-safe")
    assert 'worker_concurrency = "auto" of the Celery project: expected a number' in refused.stderr
    assert check(tmp_path, project("auto"), "--thread-safe", "-c", "50").returncode == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("value", "flags", "expected"),
    [
        ("7", [], ", 7 slots"),
        ("7", ["-c", "5"], ", 5 slots"),
        ("auto", ["-P", "gevent"], "only one task per core, as in Celery"),
        ("auto", ["--thread-safe"], "CELERY_WORKER_CONCURRENCY=auto: expected a number"),
    ],
)
def test_the_check_applies_celerys_variable(tmp_path, value, flags, expected):
    (tmp_path / "shop.py").write_text(project())
    command = [sys.executable, "-m", "greenworker", "check-config", "--import", "-A", "shop:app", *flags]
    environ = environment(tmp_path, {"CELERY_WORKER_CONCURRENCY": value})
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=90, check=False)
    assert expected in done.stdout + done.stderr


@pytest.mark.full
def test_the_installer_names_the_lines_of_an_outdated_file(tmp_path):
    (tmp_path / "old.ini").write_text("[worker]\napp = shop\nconcurrency = auto\nmin_concurrency = 8\n")
    done = run(tmp_path, "service", "install", "shop", "--dry-run", "-C", "old.ini")
    assert done.returncode == 78
    assert "old.ini:3: bad value 'auto'" in done.stderr
    assert "old.ini:4: unknown key 'min_concurrency'" in done.stderr


@pytest.mark.full
def test_a_worker_does_not_start_with_it(tmp_path):
    (tmp_path / "shop.py").write_text(OWN_APP)
    done = run(tmp_path, "worker", "-A", "shop:app", "-c", "auto")
    assert done.returncode == 78
    assert "Set the number of tasks at once that your services take" in done.stderr
