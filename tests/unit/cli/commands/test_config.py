"""check-config and print-config as commands: their output, exit codes and help."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.worker import environment, run

INI = """\
[worker]
app = shop.tasks:app
concurrency = 7

[broker]
url = amqp://user:hunter2@host//
    amqp://spare/

[queue mail]
weight = 3
"""


def shop_ini(folder: Path, text: str = INI) -> str:
    (folder / "shop.ini").write_text(text)
    return str(folder / "shop.ini")


def test_check_config_prints_effective_settings(tmp_path: Path) -> None:
    done = run(tmp_path, "check-config", "-C", shop_ini(tmp_path), "-P", "solo")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        "OK: 5 settings given, the rest are defaults",
        "  app      shop.tasks:app",
        "  pool     solo, 7 slots",
        "  broker   amqp://user:***@host// amqp://spare/",
        "  results  none",
        "  queues   celery",
    ]


def test_check_config_reports_every_error(tmp_path: Path) -> None:
    file = shop_ini(tmp_path, "[worker]\nconcurency = 5\n[broker]\nurl = hunter2\n")
    done = run(tmp_path, "check-config", "-C", file, "-l", "loud")
    assert (done.returncode, done.stdout) == (78, "")
    lines = done.stderr.splitlines()
    assert lines[0] == f"{file}:2: unknown key 'concurency' in section [worker]; did you mean 'concurrency'?"
    assert lines[1].startswith(f"{file}:4: bad value <hidden> for [broker] url: expected a URL such as")
    assert lines[2].startswith("command line: bad value 'loud' for [log] level: expected one of DEBUG,")
    assert lines[3:] == ["3 errors"]
    assert "hunter2" not in done.stderr


@pytest.mark.full
def test_check_config_warns_of_a_password_in_the_process_list(tmp_path: Path) -> None:
    done = run(tmp_path, "check-config", "-b", "amqp://user:hunter2@host//")
    assert done.returncode == 0
    assert done.stderr == (
        "greenworker check-config: warning: [broker] url was given on the command line, where the process list "
        "shows its password to every user; put it in an INI file\n"
    )
    assert run(tmp_path, "check-config", "-b", "amqp://host//").stderr == ""


def test_print_config_output_round_trips(tmp_path: Path) -> None:
    text = INI.replace("user:hunter2@", "")
    first = run(tmp_path, "print-config", "-C", shop_ini(tmp_path, text), "-P", "solo")
    assert first.returncode == 0
    assert f"# {tmp_path}/shop.ini:3\nconcurrency = 7\n" in first.stdout
    assert "# command line\npool = solo\n" in first.stdout
    assert "# default\nshutdown_timeout =\n" in first.stdout
    (tmp_path / "again.ini").write_text(first.stdout)
    second = run(tmp_path, "print-config", "-C", "again.ini")
    assert first.stderr == "" and "***" not in first.stdout
    values = [line for line in first.stdout.splitlines() if not line.startswith("#")]
    assert [line for line in second.stdout.splitlines() if not line.startswith("#")] == values


def test_print_config_masks_secrets_in_comments(tmp_path: Path) -> None:
    done = run(tmp_path, "print-config", "-C", shop_ini(tmp_path))
    assert f"# {tmp_path}/shop.ini:6, masked\n#url = amqp://user:***@host//\n#    amqp://spare/\n" in done.stdout
    assert "hunter2" not in done.stdout + done.stderr
    assert done.stderr == (
        "greenworker print-config: warning: fill in the masked values "
        "before using the output as an INI file: [broker] url\n"
    )


@pytest.mark.full
def test_masked_value_is_rejected_when_read_back(tmp_path: Path) -> None:
    printed = run(tmp_path, "print-config", "-C", shop_ini(tmp_path)).stdout
    (tmp_path / "again.ini").write_text(printed.replace("#url", "url").replace("#    ", "    "))
    line = printed.splitlines().index("#url = amqp://user:***@host//") + 1
    done = run(tmp_path, "check-config", "-C", "again.ini")
    assert done.returncode == 78
    assert done.stderr.startswith(
        f"again.ini:{line}: bad value <hidden> for [broker] url: expected a URL with its real secret"
    )
    assert done.stderr.endswith("\n1 error\n")


def test_print_config_reports_every_error(tmp_path: Path) -> None:
    done = run(tmp_path, "print-config", "-C", shop_ini(tmp_path, "[worker]\npool = x\n[log]\nlevel = x\n"))
    assert (done.returncode, done.stdout) == (78, "")
    assert "shop.ini:2: bad value 'x'" in done.stderr
    assert "shop.ini:4: bad value 'x'" in done.stderr


@pytest.mark.quick_cases("arguments0", "arguments1")
@pytest.mark.parametrize(
    "arguments",
    [
        ["--broker-ulr", "amqp://user:hunter2@host"],
        ["--broker-ulr=amqp://user:hunter2@host"],
        ["-Yamqp://user:hunter2@host"],
        ["amqp://user:hunter2@host"],
        ["--broker-ur", "amqp://user:hunter2@host"],
    ],
)
def test_a_misspelt_flag_never_shows_its_value(tmp_path: Path, arguments: list[str]) -> None:
    done: subprocess.CompletedProcess[str] = run(tmp_path, "check-config", *arguments)
    assert done.returncode == 64
    assert "hunter2" not in done.stdout + done.stderr
    if arguments[0].startswith("--"):
        assert "did you mean --broker-url?" in done.stderr


@pytest.mark.full
def test_imported_password_is_masked_only_on_a_terminal(tmp_path: Path) -> None:
    (tmp_path / "proj.py").write_text('from celery import Celery\napp = Celery("p", broker="amqp://u:hunter2@h//")\n')
    arguments = ["print-config", "--import", "-A", "proj"]
    printed = run(tmp_path, *arguments)
    assert (printed.returncode, printed.stderr) == (0, "")
    assert "\n# broker_url of the Celery project\nurl = amqp://u:hunter2@h:5672//\n" in printed.stdout
    terminal, output = pty.openpty()
    with os.fdopen(terminal, "rb", buffering=0) as shown:
        command = [sys.executable, "-m", "greenworker", *arguments]
        subprocess.run(command, cwd=tmp_path, env=environment(tmp_path, {}), stdout=output, check=True, timeout=30)
        text = shown.read(65_536).decode()
        os.close(output)
    assert "#url = amqp://u:***@h:5672//" in text and "hunter2" not in text


SECTIONS = """\
[task shop.*]
time_limit = 10s
max_retries = 1
[task shop.mail]
max_retries = 2
[task shop.mial]
max_retries = 3
[limit shop.*]
rate_limit = 1/s
[limit shop.mail]
rate_limit = 2/s
[limit shop.s*]
max_running = 1
[limit store.*]
max_running = 1
"""


@pytest.mark.full
@pytest.mark.parametrize("app", ["from greenworker import App", "from celery import Celery as App"])
def test_import_warns_of_sections_without_effect(tmp_path: Path, app: str) -> None:
    tasks = [f"@app.task(name='shop.{name}')\ndef {name}(): ..." for name in ("mail", "ship", "sell")]
    (tmp_path / "shop.py").write_text("\n".join([app, "app = App('shop')", *tasks]))
    ini = shop_ini(tmp_path, f"{SECTIONS}[broker]\nurl = sqlite:///{tmp_path}/broker.db\n")
    done = run(tmp_path, "check-config", "--import", "-A", "shop", "-C", ini)
    expected = [
        "shop.ini:7: [task shop.mial] matches no task, so it has no effect; did you mean shop.mail?",
        "shop.ini:15: [limit store.*] matches no task",
    ]
    assert done.returncode == 0, done.stderr
    for part, line in zip(expected, done.stderr.splitlines(), strict=True):
        assert part in line
    assert re.search(r"inherits \[task shop.mail\] takes time_limit = \w+ from \[task shop.\*\]", done.stdout)
    assert "inherits [limit shop.s*] takes rate_limit = 1/s from [limit shop.*]" in done.stdout
