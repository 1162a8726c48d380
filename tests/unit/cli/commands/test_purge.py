"""``greenworker purge`` on the embedded broker: what it deletes, and its confirmation prompt."""

from __future__ import annotations

import io
from typing import Any

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.limits.store import SIDE_QUEUE_PAGE_SIZE, LimitStoreOptions, SideQueue
from greenworker.cli.main import run


class Terminal(io.StringIO):
    """A standard input stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def test_force_deletes_and_counts(embedded: Any, capsys: pytest.CaptureFixture[str]) -> None:
    embedded.put("celery", 3)
    embedded.put("mail", 2)
    embedded.put("kept", 1)
    assert run(["purge", "-Q", "celery,mail,kept,missing", "-X", "kept", "--force"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "missing: no such queue",
        "celery: 3 messages deleted",
        "mail: 2 messages deleted",
    ]
    assert (embedded.count("celery"), embedded.count("mail"), embedded.count("kept")) == (0, 0, 1)


def test_side_queues_are_purged_with_their_queue(embedded: Any, capsys: pytest.CaptureFixture[str]) -> None:
    side, other = SideQueue("celery", "shop.add", "key"), SideQueue("mail", "shop.mail", "key")
    store = make_driver([f"sqlite:///{embedded.path}"], ConnectionOptions()).limit_store(LimitStoreOptions(create=True))
    assert store is not None
    for number in range(SIDE_QUEUE_PAGE_SIZE):
        store.mark_side_queue(SideQueue("mail", "shop.mail", str(number)))
    for queue in (side, other):
        embedded.put(queue.name, 2)
        store.mark_side_queue(queue)
    store.close()
    embedded.put("celery", 1)
    assert run(["purge", "--force"]) == 0
    assert capsys.readouterr().out.splitlines() == ["celery: 1 message deleted", f"{side.name}: 2 messages deleted"]
    assert (embedded.count(side.name), embedded.count(other.name)) == (0, 2)


@pytest.mark.parametrize(("answer", "left"), [("yes\n", 0), ("y\n", 3), ("\n", 3), ("", 3)])
def test_asks_for_confirmation(
    embedded: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], answer: str, left: int
) -> None:
    embedded.put("celery", 3)
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    assert run(["purge"]) == 0
    out = capsys.readouterr().out
    assert "3 in celery" in out and str(embedded.path) in out
    assert embedded.count("celery") == left
    assert ("Nothing was deleted." in out) == bool(left)


def test_without_a_terminal_it_deletes_nothing(
    embedded: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    embedded.put("celery", 3)
    monkeypatch.setattr("sys.stdin", io.StringIO("yes\n"))
    assert run(["purge"]) == 64
    assert "add --force" in capsys.readouterr().err and embedded.count("celery") == 3


def test_excluding_all_queues_is_config_error(embedded: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["purge", "-Q", "mail", "-X", "mail", "--force"]) == 78
    assert "exclude_queues excludes all" in capsys.readouterr().err


def test_warns_about_password_on_command_line(state: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["purge", "--force", "-b", "amqp://me:secret@127.0.0.1:1//"]) == 69
    err = capsys.readouterr().err
    assert err.startswith(
        "greenworker purge: warning: [broker] url was given on the command line, where the process list"
    )
    assert "secret" not in err


def test_missing_embedded_broker_is_reported_and_not_created(state: Any, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["purge", "--force"]) == 69
    assert str(state / "broker.db") in capsys.readouterr().err and list(state.iterdir()) == []
