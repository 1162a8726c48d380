"""``greenworker dead`` on the embedded broker: list, show, retry and drop, and their exit codes."""

from __future__ import annotations

import argparse
import io
import json
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, cast

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.drivers import make_driver
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.cli.commands.dead import FoundDeadLetter, matching
from greenworker.cli.main import run
from greenworker.protocol.dead_letters import REASON_HEADER, dead_letter, read_dead_letter
from greenworker.protocol.message import Envelope, TaskMessage, encode_task

LETTERS = {
    "3f2a9c1e-0001": ("shop.add", "rejected", "not mine"),
    "3f2a9c1e-0002": ("shop.mail", "crashed", "its process died 3 times while it ran"),
    "77aa0000-0003": ("shop.\x1b[31madd", "unknown", "no task is named so\nand more"),
}


def bury(envelope: Envelope, kind: str, reason: str, queue: str = "celery") -> Envelope:
    return dead_letter(
        envelope, queue=queue, reason=reason, kind=kind, at=datetime.now(UTC), hostname="gw@here", tries=3
    )


@pytest.fixture
def letters(embedded: Any) -> Any:
    """Three dead-lettered tasks and one malformed message."""
    embedded.declare("celery", "celery.dead")
    publisher = make_driver([f"sqlite:///{embedded.path}"], ConnectionOptions()).publisher(PublisherOptions())
    found = [
        bury(encode_task(TaskMessage(task_id, task, args=["one", 2])), kind, reason)
        for task_id, (task, kind, reason) in LETTERS.items()
    ]
    found.append(bury(Envelope(b"\xff\x00", "text/x", None, {}, {}), "malformed", "body: expected"))
    publisher.publish([Outgoing(each, "celery.dead") for each in found])
    publisher.close()
    return embedded


def test_list_prints_one_line_per_dead_letter(
    letters: Any, capsys: pytest.CaptureFixture[str], monkeypatch: Any
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run(["dead", "list"]) == 0
    head, _, *lines = capsys.readouterr().out.splitlines()
    assert head.split() == ["ID", "Task", "Age", "Attempts", "Reason"]
    assert len(lines) == 4 and all(len(line) <= 80 for line in lines)
    assert lines[0].startswith("3f2a9c1e-0001") and "rejected: not mine" in lines[0]
    assert "\x1b" not in lines[2] and r"shop.\x1b[31madd" in lines[2]


def test_unknown_id_is_reported(letters: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["dead", "retry", "77aa0000", "typo"]) == 1
    out, err = capsys.readouterr()
    assert (out, err) == ("1 message requeued\n", "No such dead letter: typo\n")
    assert run(["dead", "show", *list(LETTERS)[:2], "--limit", "1"]) == 0, "one is there, beyond the limit"


def test_json_output_includes_details(letters: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["dead", "list", "--json", "--limit", "2"]) == 0
    out, err = capsys.readouterr()
    first, second = map(json.loads, out.splitlines())
    assert (first["id"], first["task"], first["kind"], first["tries"]) == ("3f2a9c1e-0001", "shop.add", "rejected", 3)
    assert second["reason"] == LETTERS["3f2a9c1e-0002"][2] and "Stopped after 2" in err
    assert run(["dead", "show", "3f2a9c1e-0002", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["args"] == "['***', '***']", "without the project, they have no names"
    assert run(["dead", "show", "3f2a9c1e-0002", "--json", "--unmasked"]) == 0
    assert json.loads(capsys.readouterr().out)["args"] == ["one", 2]


@pytest.mark.parametrize(
    ("chosen", "count"),
    [
        (["--task", "shop.*"], 3),
        (["--reason", "crashed"], 1),
        (["--reason", "NOT MINE"], 1),
        (["--task", "shop.*", "--reason", "malformed"], 0),
        (["77aa"], 1),
        (["3f2a9c1e-0001", "77aa0000"], 2),
        (["beef"], 0),
        (["-Q", "mail"], 0),
        (["-Q", "celery.dead"], 4),
    ],
)
def test_filters_select_dead_letters(
    letters: Any, capsys: pytest.CaptureFixture[str], chosen: list[str], count: int
) -> None:
    assert run(["dead", "list", "--json", *chosen]) == (0 if count else 1)
    out, err = capsys.readouterr()
    assert len(out.splitlines()) == count
    assert bool(err) == (not count)


def test_retry_requeues_original_message(letters: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["dead", "retry", "--task", "shop.*"]) == 0
    assert capsys.readouterr().out == "3 messages requeued\n"
    assert (letters.count("celery.dead"), letters.count("celery")) == (1, 3)
    message = letters.messages("celery")[0]
    assert (message.id, message.task, message.args) == ("3f2a9c1e-0001", "shop.add", ["one", 2])
    assert json.loads(message.headers["x-greenworker-history"])[0]["reason"] == "not mine"
    assert run(["dead", "retry", "--task", "shop.*"]) == 1


def test_exact_id_takes_precedence_over_prefix_match(letters: Any, capsys: pytest.CaptureFixture[str]) -> None:
    publisher = make_driver([f"sqlite:///{letters.path}"], ConnectionOptions()).publisher(PublisherOptions())
    longer = [encode_task(TaskMessage(f"3f2a9c1e-0001{end}", "shop.add")) for end in ("0", "1")]
    publisher.publish([Outgoing(bury(each, "rejected", "no"), "celery.dead") for each in longer])
    publisher.close()
    assert run(["dead", "drop", "3f2a9c1e-0001", "--force"]) == 0
    assert run(["dead", "drop", "3f2a9c1e-0001", "--force"]) == 64, "now it is the beginning of two"
    out, err = capsys.readouterr()
    assert out == "1 message deleted\n" and "matches 2 IDs" in err


def test_scan_stops_once_all_exact_ids_are_found() -> None:
    """On RabbitMQ, scanning further would hide every message read from other clients."""
    envelopes = [encode_task(TaskMessage(f"id-{number:04}", "shop.add")) for number in range(1_000)]
    letters = (
        FoundDeadLetter(DeadLetter(each, None), read_dead_letter(each, "celery"), cast(Any, None)) for each in envelopes
    )
    everything = argparse.Namespace(task=None, reason=None)
    assert [each.content.id for each in matching(letters, ["id-0007", "id-0003"], everything)] == ["id-0003", "id-0007"]
    assert next(letters).content.id == "id-0008"
    assert len(list(matching(letters, ["id-00", "id-0010"], everything))) == 91, "one of them is short"


class Terminal(io.StringIO):
    """A standard input stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("answer", "left"), [("yes\n", 3), ("y\n", 4)])
def test_drop_asks_for_confirmation(letters: Any, monkeypatch: pytest.MonkeyPatch, answer: str, left: int) -> None:
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    assert run(["dead", "drop", "--reason", "crashed"]) == (0 if left == 3 else 1)
    assert letters.count("celery.dead") == left


def test_drop_without_a_terminal_needs_force(letters: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("yes\n"))
    assert run(["dead", "drop", "--all"]) == 64
    assert letters.count("celery.dead") == 4
    assert run(["dead", "drop", "--all", "--force"]) == 0
    assert letters.count("celery.dead") == 0


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ([], "expected one of list, show, retry, drop, got nothing"),
        (["lsit"], "got lsit"),
        (["drop"], "no messages selected"),
        (["show", "3f2"], "at least 4 characters of an ID"),
        (["show", "3f2a9c1e"], "is ambiguous: it matches 2 IDs, such as 3f2a9c1e-0001 and 3f2a9c1e-0002"),
    ],
)
def test_invalid_arguments_are_usage_errors(
    letters: Any, capsys: pytest.CaptureFixture[str], arguments: list[str], says: str
) -> None:
    assert run(["dead", *arguments]) == 64
    assert says in capsys.readouterr().err


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_what_an_older_version_has_stored_is_masked(
    embedded: Any, capsys: pytest.CaptureFixture[str], serializer: str
) -> None:
    embedded.declare("celery", "celery.dead")
    message = TaskMessage("3f2a9c1e", "shop.pay", ["s3cret"], {"token": "s3cret"}, headers={"Authorization": "s3cret"})
    letter = bury(encode_task(message, serializer=serializer), "rejected", "")
    letter = replace(letter, headers={**letter.headers, REASON_HEADER: "no reply from https://ann:s3cret@example.org"})
    publisher = make_driver([f"sqlite:///{embedded.path}"], ConnectionOptions()).publisher(PublisherOptions())
    publisher.publish([Outgoing(letter, "celery.dead")])
    publisher.close()
    for words in (["list", "--json"], ["show", "--all"], ["show", "--all", "--json"]):
        assert run(["dead", *words]) == 0
        out = capsys.readouterr().out
        assert "ann:***@" in out and "s3cret" not in out
