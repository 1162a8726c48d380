"""Behaviour common to all commands: help, unknown flags and commands, and exit codes for usage errors."""

from __future__ import annotations

import importlib
import re

import pytest

from greenworker.cli.main import COMMANDS, run
from greenworker.settings import table

FLAGS = {row.flag for row in table.ROWS}
BROKER = {f"--broker-{key}" for key in ("url", "connect-timeout", "tls-ca", "tls-cert", "tls-key", "tls-verify")}
STATE = "--worker-state-directory"
SHOWN = {
    "worker": FLAGS,
    "call": BROKER
    | {STATE, "--worker-app", "--broker-publish-timeout", "--results-url"}
    | {"--task-default-queue", "--task-serializer", "--task-compression"},
    **dict.fromkeys(
        ("status", "inspect", "control", "events", "unpark", "migrate"),
        BROKER | {STATE, "--worker-app", "--broker-accept"},
    ),
    **dict.fromkeys(
        ("failed", "dead", "purge"), BROKER | {STATE, "--worker-app", "--worker-queues", "--worker-exclude-queues"}
    ),
    **dict.fromkeys(
        ("queues", "task", "doctor", "history", "top"),
        BROKER | {STATE, "--worker-app", "--broker-accept", "--worker-queues"},
    ),
    "beat": BROKER
    | {STATE, "--worker-app", "--beat-timezone", "--beat-lease-timeout", "--log-level", "--log-format"}
    | {"--beat-scheduler", "--beat-schedule-file", "--beat-max-interval"},
    "service": {"--worker-app"},
    "reload": set(),
    "check-config": set(),
    "print-config": set(),
}


def ran(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    """Exit code, standard output and standard error of ``greenworker ARGUMENTS``."""
    try:
        code = run(arguments)
    except SystemExit as exc:  # argparse
        code = int(exc.code or 0)
    captured = capsys.readouterr()
    return code, captured.out, captured.err


@pytest.mark.parametrize("command", COMMANDS)
def test_help_lists_only_relevant_settings(
    command: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    code, out, err = ran(capsys, command, "--help-all" if command == "worker" else "--help")
    assert (code, err) == (0, "")
    listed = {word for line in out.splitlines() if re.match(r" +-", line) for word in re.findall(r"--[a-z-]+", line)}
    assert listed & FLAGS == SHOWN[command]
    assert "examples:" in out and "exit codes:" in out and "-C, --config FILE" in out
    assert ('"greenworker worker --help-all" lists' in " ".join(out.split())) == (command != "worker")
    assert [line for line in out.splitlines() if len(line) > 100] == []


def test_worker_help_is_compact(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """The metavar appears once, after all spellings of a flag, and the usage line omits rarely used flags."""
    monkeypatch.setenv("COLUMNS", "100")
    _, out, _ = ran(capsys, "worker", "--help-all")
    assert "  -P, --pool, --worker-pool gevent|eventlet|threads|solo\n" in out
    assert "\n[worker]:\n  The worker process:" in out and "\n[broker]:\n" in out
    assert "\n  TERM  warm shutdown" in out, "indented lines stay as they are"
    assert "--broker-tls-ca" not in out.split("\n\n")[0]


@pytest.mark.parametrize("command", COMMANDS)
def test_unknown_flag_suggests_closest_match(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Flags hidden from the help are suggested too, since they are accepted."""
    names = {"--concurency=5": "--concurrency", "--confg": "--config", "--task-serialiser": "--task-serializer"}
    names |= {"--kwarg": "--kwargs", "--countdwn": "--countdown"} if command == "call" else {}
    names |= {"--forse": "--force"} if command == "purge" else {}
    words = {"call": ["shop.add"], "service": ["install", "shop"]}.get(command, [])
    for wrong, right in names.items():
        code, out, err = ran(capsys, command, *words, wrong)
        assert (code, out) == (64, "")
        flag = wrong.partition("=")[0]
        assert err.endswith(f"greenworker {command}: unknown option {flag}, did you mean {right}?\n")
    assert ran(capsys, command, *words, "--qqqqq")[2].endswith("unknown option --qqqqq, see --help\n")


@pytest.mark.parametrize("command", COMMANDS)
def test_settings_hidden_from_help_are_accepted(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """A bad value for one is reported as an invalid setting, not as an unknown flag."""
    actions = {"call": "shop.add", "failed": "list", "dead": "list", "inspect": "ping", "control": "heartbeat"}
    actions["service"] = "install shop"
    words = actions.get(command, "").split()
    code, _, err = ran(capsys, command, *words, "--worker-strict", "maybe", "--log-color=pink")
    assert code == 78
    assert "bad value 'maybe' for [worker] strict" in err and "bad value 'pink' for [log] color" in err


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "usage: greenworker COMMAND"),
        (["wroker"], "unknown command 'wroker'; did you mean 'worker'?"),
        (["start"], "unknown command 'start'; did you mean 'worker'?"),
        (["qqqq"], "unknown command 'qqqq'; the commands are: worker, call, status"),
        (["-c", "5", "worker"], "the command comes first: greenworker COMMAND"),
        (["check-config", "-c"], "expected one argument"),
        (["check-config", "--", "secret"], "unexpected argument (not shown"),
    ],
)
def test_invalid_command_line_is_usage_error(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, out, err = ran(capsys, *arguments)
    assert code == 64 and words in out + err


@pytest.mark.parametrize("command", COMMANDS)
def test_shown_settings_exist(command: str) -> None:
    shown = getattr(importlib.import_module(COMMANDS[command]), "SHOWN", ())
    assert set(shown) <= {f"{row.section}.{row.key}" for row in table.ROWS}
