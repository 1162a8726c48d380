"""A Django site is checked, run, configured and tested in the ways that Django's users expect."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from greenworker.errors import EXIT_CONFIG, EXIT_OK
from tests.support.integrations.django_site import Site
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, environment, run, write_ini

pytestmark = pytest.mark.full

INSTALLED = "INSTALLED_APPS += ['greenworker.django']"
POSTGRESQL = (
    "DATABASES['default'] = {'ENGINE': 'django.db.backends.postgresql', 'NAME': 'shop', 'HOST': str(BASE_DIR)}",
    "_OURS['OPTIONS']['database'] = 'default'",
)


@pytest.fixture
def site(tmp_path: Path) -> Site:
    site = Site(tmp_path)
    site.add_tasks()
    (tmp_path / "worker.ini").touch()
    add_settings(site, "_OURS['OPTIONS']['config'] = BASE_DIR / 'worker.ini'")
    return site


def add_settings(site: Site, *lines: str) -> None:
    with (site.folder / "mysite/settings.py").open("a") as file:
        print(*lines, sep="\n", file=file)


def manage(site: Site, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run manage.py from another folder, and without the site on the Python path."""
    command = [sys.executable, str(site.folder / "manage.py"), *arguments]
    environ = environment(site.folder / "elsewhere", {})
    return subprocess.run(command, cwd="/", env=environ, capture_output=True, text=True, timeout=90, check=False)


def test_a_broken_ini_file_fails_the_checks(site: Site) -> None:
    add_settings(site, INSTALLED)
    assert manage(site, "check").returncode == EXIT_OK
    file = write_ini(site.folder / "worker.ini", {"worker": {"concurency": 5}})
    done = manage(site, "check")
    assert done.returncode == 1
    assert done.stderr.count(f"(greenworker.E001) {file}:2") == 1
    for command in (
        "check-config",
        "print-config",
        "reload --pidfile none",
        f"status -b sqlite:///{site.folder}/other.db",
    ):
        done = run(site.folder, *command.split())
        assert done.returncode == EXIT_CONFIG, command
        assert f"{file}:2" in done.stderr


def test_config_commands_show_the_sites_broker(site: Site) -> None:
    add_settings(site, *POSTGRESQL)
    assert "broker   postgresql://" in run(site.folder, "check-config").stdout
    shown = run(site.folder, "print-config").stdout
    assert "django_database=default" in shown
    assert re.search(r"\[broker\]\n# TASKS in Django's settings.*\n#?url = postgresql://", shown)


def test_a_site_without_tasks_is_not_loaded_by_check_config(tmp_path: Path) -> None:
    done = run(Site(tmp_path).folder, "check-config")
    assert (done.returncode, done.stderr) == (EXIT_OK, "")


def test_check_config_still_works_without_the_sites_environment(site: Site) -> None:
    add_settings(site, "import os", "SECRET_KEY = os.environ['ONLY_IN_PRODUCTION']")
    done = run(site.folder, "check-config")
    assert done.returncode == EXIT_OK
    assert "ONLY_IN_PRODUCTION" in done.stderr


def test_an_empty_ini_file_is_not_called_ignored(site: Site) -> None:
    done = run(site.folder, "check-config", "--import")
    assert (done.returncode, done.stderr) == (EXIT_OK, "")


def test_import_checks_the_names_of_periodic_tasks(site: Site) -> None:
    write_ini(site.folder / "worker.ini", {"beat nightly": {"task": "shop.tasks.ecko", "schedule": "every 1h"}})
    warning = r"worker.ini:2: \[beat nightly\] task: no task is named .* did you mean 'shop.tasks.echo'"
    assert re.search(warning, run(site.folder, "check-config", "--import").stderr)


def test_manage_py_runs_commands(site: Site) -> None:
    add_settings(site, INSTALLED)
    (site.folder / "mysite/staging.py").write_text("from mysite.settings import *\n")
    assert "app      mysite.staging" in manage(site, "greenworker", "check-config", "--settings=mysite.staging").stdout
    assert manage(site, "greenworker", "check-config", "-c", "many").returncode == EXIT_CONFIG
    assert "check-config" in manage(site, "help", "greenworker").stdout


def test_manage_py_starts_a_patched_worker(site: Site) -> None:
    add_settings(site, INSTALLED)
    launcher = ["sh", "-c", 'shift; exec "$0" manage.py "$@"']  # in place of -m
    with Worker(site.folder, launcher=launcher, ini={"worker": {"strict": "yes"}}) as worker:
        assert "mail" in run(site.folder, "call", "shop.tasks.describe", "--wait").stdout
        assert worker.stop() == EXIT_OK


@pytest.mark.parametrize("flags", ["", "--processes 1"])
def test_reload_follows_the_ini_file(site: Site, flags: str) -> None:
    with site.worker("--reload", *flags.split()) as worker:
        write_ini(site.folder / "worker.ini", {"worker": {"concurrency": "many"}})
        worker.wait_for_line("worker.ini changed but failed to load")
        write_ini(site.folder / "worker.ini", {"worker": {"concurrency": 7}})
        worker.wait_for_line(r"@\S+ ready", count=2)
        assert '"max-concurrency": 7' in run(site.folder, "inspect", "stats", "--json", "-t", "5").stdout


def test_tasks_state_their_options(site: Site) -> None:
    (site.folder / "shop/jobs.py").write_text(load_program("django_conventions/tasks"))
    (site.folder / "client.py").write_text(load_program("django_conventions/client"))
    ini = {
        "worker": {"include": "shop.jobs"},
        "task shop.jobs.overridden": {"max_retries": 1, "isolation": "green"},
        "beat shop.jobs.replaced": {"task": "shop.jobs.replaced", "schedule": "every 7h"},
        "beat shop.jobs.disabled": {"task": "", "schedule": ""},
    }
    with site.worker("--beat", **ini) as worker:
        site.environ["WORKER_PID"] = str(worker.pid)
        site.expect("Options")
        worker.wait_for_line('"message": "tick"')
        listed = run(site.folder, "beat", "--list")
    assert "did not know" not in worker.output
    assert re.search(r"jobs.tick .*every 1s", listed.stdout)
    assert re.search(r"jobs.replaced .*every 7h", listed.stdout)
    assert "jobs.disabled" not in listed.stdout
    assert listed.stderr == ""


def test_the_sites_ini_file_may_ask_for_a_supervisor(site: Site) -> None:
    without_flags = ["sh", "-c", 'exec "$0" -m greenworker worker']
    with Worker(site.folder, launcher=without_flags, ini={"http": {"listen": "127.0.0.1:0"}}) as worker:
        assert re.search(r"^greenworker@\S+ ready", worker.output, re.MULTILINE)


def test_naming_the_tasks_module_gets_a_hint(site: Site) -> None:
    assert "For Django's tasks, leave out -A" in run(site.folder, "worker", "-A", "shop.tasks").stderr
    add_settings(site, INSTALLED)
    assert "leave out -A" in manage(site, "greenworker", "status", "-A", "shop.tasks").stderr


def test_beat_finds_the_site_in_its_workdir(site: Site) -> None:
    assert run(site.folder / "shop", "beat", "--list", "--workdir", "..").returncode == EXIT_OK


def test_fixtures_accept_the_site_and_leave_its_broker_alone(site: Site) -> None:
    add_settings(site, *POSTGRESQL)
    (site.folder / "conftest.py").write_text("import django\n\ndjango.setup()\n")
    (site.folder / "test_shop.py").write_text(load_program("django_conventions/fixtures"))
    site.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    site.python("-m", "pytest", "test_shop.py")


@pytest.mark.parametrize("isolation", ["green", "process"])
def test_default_logging_repeats_nothing(site: Site, isolation: str) -> None:
    (site.folder / "shop/noisy.py").write_text(load_program("django_conventions/noisy"))
    with site.worker("-I", "shop.noisy", "-l", "info", "--isolation", isolation) as worker:
        run(site.folder, "call", "shop.noisy.complain", "--queue", "default", "--wait")
        worker.stop()
    assert worker.output.count("A line of Django") == 1
    assert worker.output.count("Traceback") == 1
    assert "state=" not in worker.output


@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgresql"])
def test_dashboard_and_doctor_report_misspelled_names(site: Site, broker: str, request: pytest.FixtureRequest) -> None:
    site.use(broker, request)
    add_settings(site, f"_OURS['OPTIONS'].update({site.environ.get('OPTIONS', {})})")
    expected = {
        "default has 1 dead letter(s)",
        "1 task(s) wait in mial, which the app does not declare and no known worker consumes",
    }
    with site.worker(http={"listen": "127.0.0.1:0"}) as worker:
        url = re.findall(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]
        run(site.folder, "call", "shop.tasks.ecko")
        run(site.folder, "call", "shop.tasks.echo", "--queue", "mial")

        def on_dashboard() -> set[str]:
            with urlopen(f"{url}/status", timeout=30) as answer:
                return {each["text"] for each in json.load(answer)["findings"]}

        wait_until(lambda: expected <= on_dashboard(), timeout=40)
        report = json.loads(run(site.folder, "doctor", "--json").stdout)
    assert expected <= {each["text"] for each in report["findings"]}


@pytest.mark.parametrize("flags", ["--processes 1", "--http-listen 127.0.0.1:0"])
def test_a_supervisor_from_a_flag_reads_the_apps_ini_file(site: Site, flags: str) -> None:
    add_settings(site, INSTALLED)
    token = "0123456789abcdef" * 3
    launcher = ["sh", "-c", f'exec "$0" manage.py greenworker worker {flags}']
    with Worker(site.folder, launcher=launcher, ini={"http": {"listen": "127.0.0.1:0", "token": token}}) as worker:
        url = re.findall(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at", timeout=5))[0]
        with urlopen(Request(f"{url}/status", headers={"Authorization": f"Bearer {token}"}), timeout=30) as answer:
            assert json.load(answer)["detailed"]
        assert "has not read" not in worker.output


@pytest.mark.parametrize("ini", [{"http": {"listen": "127.0.0.1:0"}}, pytest.param({}, marks=pytest.mark.full)])
def test_without_manage_py_the_log_says_if_the_supervisor_needs_the_file(site: Site, ini: dict) -> None:
    launcher = ["sh", "-c", 'exec "$0" -m greenworker worker --processes 1']
    with Worker(site.folder, launcher=launcher, ini=ini) as worker:
        assert bool(re.search("has not read .*worker.ini.* name the file with -C", worker.output)) == bool(ini)


def test_invalid_options_stop_a_command_but_a_failed_import_does_not(site: Site) -> None:
    add_settings(site, "_OURS['OPTIONS']['database'] = 'defualt'")
    for command in "queues", "check-config":
        done = run(site.folder, command)
        assert done.returncode == EXIT_CONFIG
        assert "defualt" in done.stderr
    add_settings(site, "import only_in_production")
    assert "so the embedded broker is used" in run(site.folder, "queues").stderr


def test_a_misplaced_option_gets_a_warning(site: Site) -> None:
    add_settings(site, INSTALLED, "TASKS['default']['database'] = 'default'")
    assert "greenworker.W001" in manage(site, "check").stderr


def test_import_checks_schedules_and_routes(site: Site) -> None:
    with (site.folder / "shop/tasks.py").open("a") as file:
        file.write("@tasks.task(takes_context=True)\ndef double(context, x): ...\n")
    ini = {
        "beat shop.tasks.ecko": {"task": "", "schedule": ""},
        "beat shop.tasks.echo": {"task": "", "schedule": ""},
        "beat wrong": {"task": "shop.tasks.double", "schedule": "every 1h"},
        "beat right": {"task": "shop.tasks.double", "schedule": "every 1h", "args": "[1]"},
        "route shop.tasks.echo": {"queue": "mial"},
        "route shop.tasks.double": {"queue": "mail"},
    }
    write_ini(site.folder / "worker.ini", ini)
    misspelled, arguments, queue = run(site.folder, "check-config", "--import").stderr.splitlines()
    assert "did you mean shop.tasks.echo" in misspelled
    assert re.search(r"beat wrong.*missing a required argument: 'x'", arguments)
    assert "mial is not in the QUEUES" in queue


def test_a_slow_import_is_named_with_its_cure(site: Site) -> None:
    (site.folder / "heavy.py").write_text("import time\nend = time.time() + 3\nwhile time.time() < end: pass\n")
    with (site.folder / "shop/tasks.py").open("a") as file:
        file.write("@tasks.task\ndef lazy():\n    import heavy\n")
    with site.worker() as worker:
        run(site.folder, "call", "shop.tasks.lazy", "--wait")
        assert "importing heavy: import that module at startup" in worker.wait_for_line("loop was blocked.*lazy")
        report = run(site.folder, "doctor", "--json", "-t", "3").stdout
    assert "import that module at startup" in report
    assert "set isolation" not in report


def test_a_refused_worker_is_no_deploy(site: Site) -> None:
    with site.worker("-n", "a@t", task={"history": "1h"}):
        assert "already running" in run(site.folder, "worker", "-n", "a@t").stderr
        assert len(json.loads(run(site.folder, "top", "--since", "1h", "--json").stdout)["deploys"]) == 1


def test_migrate_runs_without_the_units_credentials(site: Site) -> None:
    add_settings(site, INSTALLED)
    broker = {"url": "redis://127.0.0.1:1/0", "password": "credential:broker"}
    write_ini(site.folder / "worker.ini", {"broker": broker})
    for command in "migrate", "check":
        done = manage(site, command)
        assert done.returncode == EXIT_OK, done.stderr
    done = run(site.folder, "worker")
    assert done.returncode == EXIT_CONFIG
    assert "add LoadCredential=broker:FILE" in done.stderr
